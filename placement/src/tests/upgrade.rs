//! Tests of a rolling upgrade of the placement members.

use holdfast_common::types::version::{ClusterVersion, SupportedVersions, VersionError};

use super::*;

const OLD: SupportedVersions = SupportedVersions::BINARY;
const NEW: SupportedVersions = SupportedVersions {
    oldest: OLD.newest,
    newest: ClusterVersion(OLD.newest.0, OLD.newest.1 + 1),
};

async fn restart(placement: &mut TestPlacement, i: usize, versions: SupportedVersions) {
    placement.stop(i).await;
    placement.configs[i].versions = versions;
    placement.start(i);
    placement.wait_until_ready().await;
}

/// Repeats the request to finalize until it returns `expected` with a body that satisfies `check`.
async fn finalize(placement: &TestPlacement, expected: StatusCode, check: impl Fn(&Value) -> bool) {
    wait_until("the response to finalize", async || {
        let response = placement.request(0, Method::POST, "/v1/upgrade/finalize", None);
        response
            .await
            .is_some_and(|(status, body)| status == expected && check(&body))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_release_blocks_finalizing_and_cannot_run_afterwards() {
    let mut placement = TestPlacement::started(3).await;
    finalize(&placement, StatusCode::OK, |body| {
        body["state"] == "current"
    })
    .await;

    restart(&mut placement, 0, NEW).await;
    restart(&mut placement, 1, NEW).await;
    let blocker = format!(
        "cannot finalize: placement p3 must be restarted with release {}",
        NEW.newest
    );
    finalize(&placement, StatusCode::CONFLICT, |body| {
        body["detail"] == blocker
    })
    .await;

    // Until it is finalized, the upgrade can be rolled back.
    restart(&mut placement, 1, OLD).await;
    restart(&mut placement, 1, NEW).await;
    restart(&mut placement, 2, NEW).await;
    let version = NEW.newest.to_string();
    finalize(&placement, StatusCode::OK, |body| {
        body["cluster_version"] == version
    })
    .await;
    for i in 0..3 {
        wait_until("a member to sync the version", async || {
            read_identity(&placement.path(i))["version"]["active"] == json!(NEW.newest)
        })
        .await;
    }

    // The directory refuses the old release, and so does the cluster.
    let too_old = VersionError::TooOld {
        binary: OLD.newest,
        required: NEW.newest,
    };
    placement.stop(2).await;
    placement.configs[2].versions = OLD;
    placement.start(2);
    let error = placement.wait_for_exit(2).await.unwrap_err();
    assert!(matches!(error, Error::Identity(_)), "{error}");
    assert!(error.to_string().ends_with(&too_old.to_string()), "{error}");

    placement.wipe(2);
    placement.start(2);
    let error = placement.wait_for_exit(2).await.unwrap_err();
    assert!(
        matches!(error, Error::Version(it) if it == too_old),
        "{error}"
    );
}
