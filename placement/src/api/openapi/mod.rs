//! The OpenAPI document of the admin API, generated from one table and served at `/openapi.json`.
//!
//! One test checks that `docs/reference/api/placement.json` matches it, and another that every
//! operation in it has a route.

mod endpoints;

use std::sync::LazyLock;

use endpoints::{ApiOperation, ENDPOINTS, FieldType};
use utoipa::openapi::path::{Operation, OperationBuilder, ParameterBuilder, ParameterIn};
use utoipa::openapi::request_body::RequestBodyBuilder;
use utoipa::openapi::schema::Schema;
use utoipa::openapi::{
    ArrayBuilder, Components, ContentBuilder, InfoBuilder, ObjectBuilder, OpenApiBuilder, Paths,
    Ref, Required, ResponseBuilder, Type,
};

/// Returns the document as JSON.
pub(super) fn document() -> &'static str {
    static DOCUMENT: LazyLock<String> = LazyLock::new(build_document);
    &DOCUMENT
}

fn build_document() -> String {
    let mut paths = Paths::new();
    for endpoint in ENDPOINTS {
        paths.add_path_operation(
            endpoint.path,
            vec![endpoint.method.clone()],
            operation(endpoint),
        );
    }
    let description = "Admin API of a Holdfast cluster's placement driver. Any member accepts \
        requests; followers forward them to the leader. Errors are application/problem+json.";
    let info = InfoBuilder::new()
        .title("Holdfast administration")
        .version("1");
    let mut components = Components::new();
    components
        .schemas
        .insert("Problem".to_owned(), problem_schema().into());
    let document = OpenApiBuilder::new()
        .info(info.description(Some(description)).build())
        .paths(paths)
        .components(Some(components))
        .build();
    // Strings, numbers and maps always serialize.
    document.to_pretty_json().unwrap_or_default() + "\n"
}

fn operation(endpoint: &ApiOperation) -> Operation {
    let tag = endpoint.path.split('/').nth(2).unwrap_or("process");
    let mut operation = OperationBuilder::new()
        .summary(Some(endpoint.summary))
        .tag(tag);
    for (name, kind) in [
        ("id", FieldType::Integer),
        ("name", FieldType::String),
        ("path", FieldType::String),
    ] {
        if !endpoint.path.contains(&format!("{{{name}}}")) {
            continue;
        }
        let parameter = ParameterBuilder::new()
            .name(name)
            .parameter_in(ParameterIn::Path)
            .required(Required::True)
            .schema(Some(schema(kind)));
        operation = operation.parameter(parameter.build());
    }
    for (name, kind, description) in endpoint.query {
        let parameter = ParameterBuilder::new()
            .name(*name)
            .parameter_in(ParameterIn::Query)
            .required(Required::False)
            .description(Some(*description))
            .schema(Some(schema(*kind)));
        operation = operation.parameter(parameter.build());
    }
    if !endpoint.body.is_empty() {
        let mut object = ObjectBuilder::new();
        for (name, kind, description) in endpoint.body {
            object = object.property(*name, property_schema(*kind, description));
        }
        let example: Option<serde_json::Value> = serde_json::from_str(endpoint.example).ok();
        let content = ContentBuilder::new()
            .schema(Some(object.build()))
            .example(example);
        let body = RequestBodyBuilder::new().content("application/json", content.build());
        operation = operation.request_body(Some(body.required(Some(Required::True)).build()));
    }
    let kind = match endpoint.path {
        "/metrics" => "text/plain",
        "/v1/live" => "text/event-stream",
        _ => "application/json",
    };
    for (status, description) in endpoint.responses {
        let schema = schema(if kind == "application/json" {
            FieldType::Object
        } else {
            FieldType::String
        });
        let content = ContentBuilder::new().schema(Some(schema));
        let response = ResponseBuilder::new()
            .description(*description)
            .content(kind, content.build());
        operation = operation.response(status.to_string(), response.build());
    }
    for status in endpoint.problems {
        let content = ContentBuilder::new().schema(Some(Ref::from_schema_name("Problem")));
        let response = ResponseBuilder::new()
            .description(super::problem::titles(*status))
            .content("application/problem+json", content.build());
        operation = operation.response(status.to_string(), response.build());
    }
    operation.build()
}

fn schema(kind: FieldType) -> ObjectBuilder {
    ObjectBuilder::new().schema_type(match kind {
        FieldType::String => Type::String,
        FieldType::Integer => Type::Integer,
        FieldType::Boolean => Type::Boolean,
        FieldType::Object => Type::Object,
        FieldType::StringArray | FieldType::IntegerArray => Type::Array,
    })
}

/// Returns the schema of a request body property.
fn property_schema(kind: FieldType, description: &str) -> Schema {
    let items = match kind {
        FieldType::StringArray => FieldType::String,
        FieldType::IntegerArray => FieldType::Integer,
        single => return schema(single).description(Some(description)).build().into(),
    };
    let list = ArrayBuilder::new().items(schema(items));
    list.description(Some(description)).build().into()
}

/// Returns the schema of an error response (RFC 9457).
fn problem_schema() -> Schema {
    let text = || schema(FieldType::String);
    ObjectBuilder::new()
        .property("type", text())
        .property("title", text())
        .property("status", schema(FieldType::Integer))
        .property("detail", text())
        .property(
            "code",
            text().description(Some("Machine-readable error code, from a closed list")),
        )
        .property("retryable", schema(FieldType::Boolean))
        .property("request_id", text())
        .required("status")
        .required("code")
        .required("detail")
        .build()
        .into()
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, OnceLock};

    use axum::body::Body;
    use axum::http::{Method, Request};
    use tokio_util::sync::CancellationToken;
    use tower::ServiceExt;
    use utoipa::openapi::path::HttpMethod;

    use super::*;
    use crate::api::{AdminState, AuthOptions, Upstreams, routes};

    const COMMITTED: &str = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../docs/reference/api/placement.json"
    );

    #[test]
    fn committed_document_is_up_to_date() {
        if std::env::var_os("HOLDFAST_BLESS").is_some() {
            std::fs::create_dir_all(concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/../docs/reference/api"
            ))
            .expect("create directory");
            std::fs::write(COMMITTED, document()).expect("write file");
        }
        let committed = std::fs::read_to_string(COMMITTED).unwrap_or_default();
        assert!(
            committed == document(),
            "docs/reference/api/placement.json is out of date: run `just reference` and commit it"
        );
    }

    #[tokio::test]
    async fn every_operation_is_routed() {
        let render: crate::metrics::RenderMetrics = Arc::new(bytes::Bytes::new);
        let admin = AdminState::new(
            Arc::new(OnceLock::new()),
            Upstreams::new(None, None),
            render,
            AuthOptions::default(),
            CancellationToken::new(),
        );
        let routes = routes(admin);
        for endpoint in ENDPOINTS {
            let method = match endpoint.method {
                HttpMethod::Get => Method::GET,
                HttpMethod::Post => Method::POST,
                HttpMethod::Delete => Method::DELETE,
                HttpMethod::Patch => Method::PATCH,
                HttpMethod::Put => Method::PUT,
                _ => panic!("unsupported method in the endpoint table"),
            };
            let path = endpoint.path.replace("{id}", "1").replace("{name}", "s1");
            let body = Body::from(endpoint.example);
            let request = Request::builder()
                .method(method.clone())
                .uri(&path)
                .body(body);
            let response = routes
                .clone()
                .oneshot(request.expect("build request"))
                .await;
            let response = response.expect("send request");
            let status = response.status().as_u16();
            // Without a cluster, every `/v1` route returns 503, and the proxy routes have no
            // upstream.
            let expected = match path.as_str() {
                "/ready" => 503,
                path if path.starts_with("/v1/") || path.starts_with("/router/") => 503,
                path if path.starts_with("/api/control/") => 404,
                _ => 200,
            };
            assert_eq!(status, expected, "{method} {path}");
        }
    }
}
