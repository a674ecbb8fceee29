//! Tests of browser sessions, which use a cookie instead of a token.

use reqwest::header::{COOKIE, SET_COOKIE};

use super::access::{create_first_admin, create_token, request_with_token};
use super::*;

const CONSOLE_HEADER: &str = "x-holdfast-console";

/// A simulated browser connected to one member.
struct Browser {
    http: reqwest::Client,
    base: String,
    cookie: Option<String>,
}

impl Browser {
    fn at(placement: &TestPlacement, i: usize) -> Self {
        Self {
            http: placement.http.clone(),
            base: format!("http://{}", placement.configs[i].http),
            cookie: None,
        }
    }

    /// Builds a request as the console sends it.
    fn console_request(&self, method: Method, path: &str) -> reqwest::RequestBuilder {
        let request = self.bare_request(method, path).header(CONSOLE_HEADER, "1");
        request
            .header("origin", &self.base)
            .header("sec-fetch-site", "same-origin")
    }

    /// Builds a request with only the cookie, as any page could trigger it.
    fn bare_request(&self, method: Method, path: &str) -> reqwest::RequestBuilder {
        let request = self.http.request(method, format!("{}{path}", self.base));
        match &self.cookie {
            Some(cookie) => request.header(COOKIE, format!("theme=dark; {cookie}")),
            None => request,
        }
    }

    async fn log_in(&mut self, token: &str) -> (StatusCode, Value) {
        let request = self
            .console_request(Method::POST, "/v1/session")
            .json(&json!({"token": token}));
        let response = request.send().await.expect("send request");
        let status = response.status();
        if let Some(set_cookie) = response.headers().get(SET_COOKIE) {
            let set_cookie = set_cookie.to_str().expect("cookie is text").to_owned();
            assert!(
                set_cookie.contains("; HttpOnly; SameSite=Strict"),
                "{set_cookie}"
            );
            assert!(!set_cookie.contains(token), "{set_cookie}");
            self.cookie = set_cookie.split(';').next().map(str::to_owned);
        }
        (status, response.json().await.expect("parse JSON body"))
    }
}

async fn status(request: reqwest::RequestBuilder) -> StatusCode {
    request.send().await.expect("send request").status()
}

#[tokio::test]
async fn login_works_on_any_member_and_is_local_to_it() {
    let mut placement = TestPlacement::started(3).await;
    let root = create_first_admin(&placement).await;
    let leader = (find_leader(&placement, &root)).await;
    for i in [leader, (leader + 1) % 3] {
        let mut browser = Browser::at(&placement, i);
        let (rejected, _) = browser.log_in("hf_made_up").await;
        assert_eq!(
            (rejected, &browser.cookie),
            (StatusCode::UNAUTHORIZED, &None)
        );
        let (login_status, principal) = browser.log_in(&root).await;
        assert_eq!(login_status, StatusCode::OK, "{principal}");
        assert_eq!(
            (&principal["name"], &principal["role"]),
            (&json!("root"), &json!("admin"))
        );
        assert_eq!(
            principal["may"],
            json!({"read": true, "write": true, "administer": true})
        );
        assert_eq!(
            status(browser.console_request(Method::GET, "/v1/cluster")).await,
            StatusCode::OK
        );
        let patch = browser.console_request(Method::PATCH, "/v1/config");
        let patch = patch.json(&json!({"max_operators": 7 + i}));
        assert_eq!(
            status(patch).await,
            StatusCode::OK,
            "also works when forwarded"
        );
        // A session is valid only on the member that created it.
        let mut other = Browser::at(&placement, (i + 1) % 3);
        other.cookie = browser.cookie.clone();
        assert_eq!(
            status(other.console_request(Method::GET, "/v1/cluster")).await,
            StatusCode::UNAUTHORIZED
        );
    }
    for i in 0..3 {
        placement.stop(i).await;
    }
}

/// Returns the index of the leader in a cluster that requires credentials.
async fn find_leader(placement: &TestPlacement, token: &str) -> usize {
    let (_, cluster) = request_with_token(
        placement,
        0,
        token,
        (Method::GET, "/v1/cluster"),
        Value::Null,
    )
    .await;
    let is_leader = |config: &Config| cluster["leader"] == config.name.as_str();
    placement
        .configs
        .iter()
        .position(is_leader)
        .expect("a leader")
}

#[tokio::test]
async fn cross_site_requests_cannot_use_the_cookie() {
    let mut placement = TestPlacement::started(1).await;
    let root = create_first_admin(&placement).await;
    let mut browser = Browser::at(&placement, 0);
    browser.log_in(&root).await;
    let body = json!({"max_operators": 9});
    let before = browser
        .console_request(Method::GET, "/v1/config")
        .send()
        .await
        .expect("send request");
    let before: Value = before.json().await.expect("settings");

    // A form cannot set custom headers, whatever its origin.
    let form = browser
        .bare_request(Method::POST, "/v1/ranges/split")
        .json(&json!({"key": "m"}));
    assert_eq!(status(form).await, StatusCode::FORBIDDEN);
    let patch = |header: &'static str, value: &str| {
        let patch = browser
            .bare_request(Method::PATCH, "/v1/config")
            .json(&body);
        patch.header(header, value)
    };
    for attempt in [
        patch("origin", &browser.base),
        patch("origin", "http://example.com").header(CONSOLE_HEADER, "1"),
        patch("sec-fetch-site", "cross-site").header(CONSOLE_HEADER, "1"),
    ] {
        assert_eq!(status(attempt).await, StatusCode::FORBIDDEN);
    }
    // A page on another port sends the cookie too, but it is ignored.
    let same_site = patch("sec-fetch-site", "same-site").header(CONSOLE_HEADER, "1");
    assert_eq!(status(same_site).await, StatusCode::UNAUTHORIZED);
    let embedded = browser
        .bare_request(Method::GET, "/v1/ranges")
        .header("sec-fetch-site", "same-site");
    assert_eq!(status(embedded).await, StatusCode::UNAUTHORIZED);
    let login = browser
        .bare_request(Method::POST, "/v1/session")
        .json(&json!({"token": root}));
    assert_eq!(
        status(login).await,
        StatusCode::FORBIDDEN,
        "another page cannot log the user in"
    );
    let logout = browser.bare_request(Method::DELETE, "/v1/session");
    assert_eq!(
        status(logout).await,
        StatusCode::FORBIDDEN,
        "another page cannot log the user out"
    );

    let after = browser
        .console_request(Method::GET, "/v1/config")
        .send()
        .await
        .expect("send request");
    assert_eq!(
        before,
        after.json::<Value>().await.expect("settings"),
        "nothing changed"
    );
    placement.stop(0).await;
}

/// With DNS rebinding the browser treats the member as same-origin, so only the `Host` header
/// reveals the attack.
#[tokio::test]
async fn dns_rebinding_cannot_read_an_open_cluster() {
    let mut placement = TestPlacement::started(1).await;
    let browser = Browser::at(&placement, 0);
    let get = |host: &str, path| {
        status(
            browser
                .console_request(Method::GET, path)
                .header("host", host),
        )
    };
    for path in ["/", "/v1/cluster", "/router/v1/kv/a"] {
        assert_eq!(
            get("example.com", path).await,
            StatusCode::FORBIDDEN,
            "{path}"
        );
    }
    assert_eq!(get("localhost:7410", "/v1/cluster").await, StatusCode::OK);
    create_first_admin(&placement).await;
    let with_auth = get("example.com", "/v1/cluster").await;
    assert_eq!(
        with_auth,
        StatusCode::UNAUTHORIZED,
        "with authentication enabled, only the credential matters"
    );
    placement.stop(0).await;
}

#[tokio::test]
async fn session_ends_on_revocation_and_logout() {
    let mut placement = TestPlacement::started(1).await;
    let root = create_first_admin(&placement).await;
    let reader = create_token(&placement, 0, &root, "reader", "read-only").await;
    let mut admin = Browser::at(&placement, 0);
    let mut browser = Browser::at(&placement, 0);
    admin.log_in(&root).await;
    let (_, principal) = browser.log_in(&reader).await;
    assert_eq!(
        principal["may"],
        json!({"read": true, "write": false, "administer": false})
    );
    let split = browser
        .console_request(Method::POST, "/v1/ranges/split")
        .json(&json!({"key": "m"}));
    assert_eq!(status(split).await, StatusCode::FORBIDDEN);
    let cluster = browser.console_request(Method::GET, "/v1/cluster");
    assert_eq!(status(cluster).await, StatusCode::OK);

    let revoke = (Method::DELETE, "/v1/tokens/2");
    let (revoked, _) = request_with_token(&placement, 0, &root, revoke, Value::Null).await;
    assert_eq!(revoked, StatusCode::NO_CONTENT);
    let cluster = browser.console_request(Method::GET, "/v1/cluster");
    assert_eq!(status(cluster).await, StatusCode::UNAUTHORIZED);

    let logout = status(admin.console_request(Method::DELETE, "/v1/session")).await;
    assert_eq!(logout, StatusCode::NO_CONTENT);
    let cluster = admin.console_request(Method::GET, "/v1/cluster");
    assert_eq!(status(cluster).await, StatusCode::UNAUTHORIZED);
    let principal = admin
        .console_request(Method::GET, "/v1/session")
        .send()
        .await
        .expect("send request");
    let principal: Value = principal.json().await.expect("parse JSON body");
    assert_eq!(
        (&principal["required"], &principal["name"]),
        (&json!(true), &Value::Null)
    );
    placement.stop(0).await;
}
