//! Generates `docs/reference/api/placement.json`, which the server embeds and serves at
//! `/openapi.json`. Only tests compile this module.

mod builder;
mod endpoints;
mod schemas;

use std::sync::Arc;

use axum::body::Body;
use axum::http::Request;
use serde_json::{Map, Value, json};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::{AdminState, routes};
use crate::config::Config;

const COMMITTED: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../docs/reference/api/placement.json"
);

fn document() -> Value {
    let mut paths = json!({});
    let mut components = Map::new();
    for endpoint in endpoints::all() {
        paths[endpoint.path][endpoint.method.to_lowercase()] = endpoint.operation;
        components.extend(endpoint.components);
    }

    let description = "Admin API of a Holdfast cluster's placement driver. Any member accepts \
        requests; followers forward them to the leader. Errors are application/problem+json.";
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {"title": "Holdfast administration", "version": "1", "description": description},
        "paths": paths,
        "components": {
            "schemas": schemas::refine(&components),
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
        // The token is optional: a cluster may need none, or the client may have a certificate.
        "security": [{"token": []}, {}],
    });
    document.sort_all_objects();
    document
}

/// Asserts that every reference in `value` resolves, and that every object describes its fields.
fn assert_typed(value: &Value, document: &Value, location: &str) {
    if let Some(target) = value["$ref"].as_str() {
        assert!(
            document.pointer(&target[1..]).is_some(),
            "{location}: {target} is missing"
        );
    }
    if value["type"] == "object" {
        let has_fields =
            value["properties"].is_object() || value["additionalProperties"].is_object();
        assert!(has_fields, "{location} is a bare object");
    }

    for (name, child) in value.as_object().into_iter().flatten() {
        assert_typed(child, document, &format!("{location} {name}"));
    }
    for child in value.as_array().into_iter().flatten() {
        assert_typed(child, document, location);
    }
}

#[test]
fn no_body_is_a_bare_object() {
    let document = document();
    assert_typed(&document, &document, "document");

    for endpoint in endpoints::all() {
        let responses = endpoint.operation["responses"]
            .as_object()
            .expect("responses");
        assert!(
            responses.keys().any(|status| status.starts_with('2')),
            "{}",
            endpoint.path
        );
        let bodies = responses
            .values()
            .filter_map(|response| response["content"].get("application/json"));
        for body in bodies.filter(|_| endpoint.path != "/openapi.json") {
            assert!(body["schema"].is_object(), "{}", endpoint.path);
        }
    }
}

#[test]
fn committed_document_is_up_to_date() {
    let text = format!("{:#}\n", document());
    if std::env::var_os("HOLDFAST_BLESS").is_some() {
        std::fs::write(COMMITTED, &text).expect("write file");
    }
    let committed = std::fs::read_to_string(COMMITTED).unwrap_or_default();
    assert!(
        committed == text,
        "docs/reference/api/placement.json is out of date: run `just reference` and commit it"
    );
}

#[tokio::test]
async fn every_operation_is_routed() {
    let admin = AdminState::new(
        Arc::default(),
        Config::default(),
        None,
        Default::default(),
        CancellationToken::new(),
    );
    let routes = routes(admin);

    for endpoint in endpoints::all() {
        let method = endpoint.method;
        let path = endpoint.path.replace("{id}", "1").replace("{name}", "s1");
        let content = &endpoint.operation["requestBody"]["content"];
        let body = Body::from(content["application/json"]["example"].to_string());
        let request = Request::builder().method(method).uri(&path).body(body);
        let response = routes
            .clone()
            .oneshot(request.expect("build request"))
            .await;
        let response = response.expect("send request");
        let status = response.status().as_u16();

        // Without a cluster, every `/v1` route and proxy route returns 503.
        let expected = match path.as_str() {
            "/ready" => 503,
            path if path.starts_with("/v1/") || path.starts_with("/router/") => 503,
            path if path.starts_with("/api/control/") => 503,
            _ => 200,
        };
        assert_eq!(status, expected, "{method} {path}");
    }
}
