//! Schemas of the bodies that have no type in [`holdfast_api`], and corrections to derived schemas.

use holdfast_common::text::units::Unit;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use utoipa::ToSchema;

/// An error (RFC 9457).
#[derive(Serialize, ToSchema)]
pub(super) struct Problem {
    r#type: String,
    title: String,
    status: u16,
    detail: String,
    /// Machine-readable error code, from a closed list.
    code: String,
    retryable: bool,
    request_id: String,
}

/// A JSON merge patch of the settings. It may use dotted names (`schedulers.hot`), and strings with
/// units for sizes and durations (`64MiB`, `10s`).
#[derive(Deserialize, ToSchema)]
pub(super) struct SettingsPatch {}

/// The processes of a cluster that `holdfast up` started.
#[derive(Serialize, ToSchema)]
pub(super) struct Nodes {
    nodes: Vec<Node>,
}

/// A process that `holdfast up` started.
#[derive(Serialize, ToSchema)]
pub(super) struct Node {
    /// `router`, `placement` or `store`.
    role: String,
    name: String,
    /// The same as `name`.
    node_id: String,
    /// Ordinal within its role.
    number: u16,
    /// For a store, its store ID once it has registered. For other roles, the same as `number`.
    id: Option<u64>,
    /// The process ID, while it is running.
    pid: Option<u32>,
    http: String,
    rpc: Option<String>,
    data_dir: Option<String>,
    /// `running`, `stopped` or `exited`.
    state: String,
    /// `online` or `offline`.
    status: String,
}

/// The body of `POST /api/control/add`.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct AddNodeRequest {
    /// Name of the store.
    node_id: String,
}

/// An error of the launcher.
#[derive(Serialize, ToSchema)]
pub(super) struct LauncherError {
    error: String,
}

/// Returns the schemas with the details that cannot be derived.
pub(super) fn refine(derived: &Map<String, Value>) -> Map<String, Value> {
    let mut schemas = derived.clone();
    for schema in schemas.values_mut() {
        separate_null_from_absent(schema);

        // A struct with flattened fields consists of parts.
        let parts = schema.get_mut("allOf").and_then(Value::as_array_mut);
        for part in parts.into_iter().flatten() {
            let name = part["$ref"]
                .as_str()
                .and_then(|path| path.rsplit('/').next());
            // A request's schema allows no additional properties, so as a part it would reject the
            // fields of the other parts. Inline only its properties.
            if let Some(request) = name
                .map(|name| &derived[name])
                .filter(|target| is_request(target))
            {
                *part = json!({"type": "object", "properties": request["properties"]});
            }
            separate_null_from_absent(part);
        }
    }

    // A patch has the fields of the settings, but requires none of them.
    let mut patch = derived["Settings"]["properties"].clone();
    for (name, field) in patch.as_object_mut().expect("properties") {
        if Unit::of_setting(name).is_some() {
            field["type"] = json!(["integer", "string"]);
        }
    }
    let switches = &derived["Schedulers"]["properties"];
    patch["schedulers"] = json!({"type": "object", "properties": switches});
    schemas["SettingsPatch"]["properties"] = patch;
    schemas
}

/// Returns true for the schema of a request, which is recognized by its rejecting unknown fields.
fn is_request(schema: &Value) -> bool {
    schema["additionalProperties"] == false
}

/// A derived schema allows an `Option` to be both null and absent, which is right for a request. A
/// response uses only one of the two. If the field's documentation has the word "Absent", it is
/// omitted and never null. Any other field is always present, and so becomes required.
fn separate_null_from_absent(schema: &mut Value) {
    if is_request(schema) || !schema["properties"].is_object() {
        return;
    }

    let mut required = schema["required"].as_array().cloned().unwrap_or_default();
    for (name, field) in schema["properties"].as_object_mut().expect("properties") {
        let default = field.as_object_mut().expect("schema").remove("default");
        let non_null = without_null(field);
        if field.to_string().contains("Absent") {
            *field = non_null.unwrap_or_else(|| field.clone());
        } else if non_null.is_some() || default.is_some() {
            required.push(json!(name));
        }
    }
    schema["required"] = required.into();
}

/// Returns the schema of `T` if `field` is the schema of an `Option<T>`.
fn without_null(field: &Value) -> Option<Value> {
    if field["type"][1] == "null" {
        let mut inner = field.clone();
        inner["type"] = field["type"][0].clone();
        return Some(inner);
    }
    (field["oneOf"][0]["type"] == "null").then(|| field["oneOf"][1].clone())
}
