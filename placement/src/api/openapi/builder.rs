//! Builds the OpenAPI description of one operation from the types of its bodies.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use utoipa::{PartialSchema, ToSchema};

use super::schemas::{LauncherError, Problem};
use crate::api::problem;

const JSON: &str = "application/json";

/// One API operation.
pub(super) struct Endpoint {
    pub(super) method: &'static str,
    pub(super) path: &'static str,
    /// The OpenAPI operation object.
    pub(super) operation: Value,
    /// The schemas that it refers to, by name.
    pub(super) components: Map<String, Value>,
}

impl Endpoint {
    /// Creates an operation from a route such as `GET /v1/stores/{id}`.
    pub(super) fn new(route: &'static str) -> Self {
        let (method, path) = route.split_once(' ').expect("method and path");
        let names = path
            .split('/')
            .filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
        let parameters = names.map(|name| {
            // An ID is a number, except that the path of a store also accepts its name.
            let schema = if name == "id" && !path.starts_with("/v1/stores/") {
                u64::schema()
            } else {
                String::schema()
            };
            json!({"name": name, "in": "path", "required": true, "schema": schema})
        });

        // Operations are grouped by the segment after `/v1/`. Paths such as `/health` have none.
        let tag = path.split('/').nth(2).unwrap_or("process");
        let operation = json!({"tags": [tag], "parameters": Vec::from_iter(parameters)});
        Self {
            method,
            path,
            operation,
            components: Map::new(),
        }
    }

    pub(super) fn summary(mut self, summary: &str) -> Self {
        self.operation["summary"] = summary.into();
        self
    }

    /// Adds the schema of `T` and those of its fields to the document.
    fn component<T: ToSchema>(mut self) -> Self {
        let mut schemas = vec![(T::name().into_owned(), T::schema())];
        T::schemas(&mut schemas);
        for (name, schema) in schemas {
            self.components.insert(name, json!(schema));
        }
        self
    }

    /// Adds an optional query parameter.
    pub(super) fn query<T: PartialSchema>(mut self, name: &str, description: &str) -> Self {
        let parameters = self.operation["parameters"].as_array_mut().expect("list");
        parameters.push(json!({
            "name": name,
            "in": "query",
            "description": description,
            "schema": T::schema(),
        }));
        self
    }

    pub(super) fn wait(self) -> Self {
        let description = "Wait for the change to finish before responding, for up to an hour";
        self.query::<bool>("wait", description)
    }

    pub(super) fn dry_run(self) -> Self {
        self.query::<bool>("dry_run", "Return the plan without applying it")
    }

    pub(super) fn paged(self) -> Self {
        self.query::<u64>(
            "limit",
            "Maximum number of items, 1 to 1,000; defaults to 100",
        )
        .query::<String>("cursor", "`next_cursor` from the previous page")
    }

    /// Sets the request body. Panics unless `example` is a valid `T`.
    pub(super) fn body<T: ToSchema + DeserializeOwned>(mut self, example: Value) -> Self {
        T::deserialize(&example).expect(self.path);
        let content = json!({JSON: {"schema": reference::<T>(), "example": example}});
        self.operation["requestBody"] = json!({"required": true, "content": content});
        self.component::<T>()
    }

    pub(super) fn response<T: ToSchema>(mut self, status: u16, description: &str) -> Self {
        self.describe(status, description)["content"][JSON]["schema"] = reference::<T>();
        self.component::<T>()
    }

    pub(super) fn ok<T: ToSchema>(self) -> Self {
        self.response::<T>(200, "The current state")
    }

    pub(super) fn ok_or_accepted<T: ToSchema>(self) -> Self {
        self.response::<T>(200, "The change has ended; the body has its final state")
            .response::<T>(202, "The change was accepted; the body has its progress")
    }

    /// Adds `T` as an alternative body of existing responses.
    pub(super) fn or<T: ToSchema>(mut self, statuses: &[u16]) -> Self {
        for status in statuses {
            let content = &mut self.operation["responses"][status.to_string()]["content"][JSON];
            content["schema"] = json!({"oneOf": [content["schema"], reference::<T>()]});
        }
        self.component::<T>()
    }

    /// Adds a response with a [`holdfast_api::Page`] of `T`.
    pub(super) fn page<T: ToSchema>(mut self) -> Self {
        let description = "A page of `items`, with `next_cursor` (null on the last page)";
        self.describe(200, description)["content"][JSON]["schema"] = json!({
            "type": "object",
            "required": ["items", "next_cursor"],
            "properties": {
                "items": {"type": "array", "items": reference::<T>()},
                "next_cursor": {"type": ["string", "null"]},
            },
        });
        self.component::<T>()
    }

    /// Adds a response with a bare array of `T`.
    pub(super) fn array<T: ToSchema>(mut self, description: &str) -> Self {
        self.describe(200, description)["content"][JSON]["schema"] =
            json!({"type": "array", "items": reference::<T>()});
        self.component::<T>()
    }

    pub(super) fn no_content(mut self, description: &str) -> Self {
        self.describe(204, description);
        self
    }

    /// Adds a response whose format another specification defines.
    pub(super) fn unstructured(mut self, media_type: &str, description: &str) -> Self {
        self.describe(200, description)["content"][media_type] = json!({});
        self
    }

    pub(super) fn problems(mut self, statuses: &[u16]) -> Self {
        for &status in statuses {
            let response = self.describe(status, &problem::titles(status));
            response["content"]["application/problem+json"]["schema"] = reference::<Problem>();
        }
        self.component::<Problem>()
    }

    /// Adds the errors of the launcher, the `holdfast up` process that runs a local cluster. The
    /// admin API forwards requests to it, and returns its errors unchanged.
    pub(super) fn launcher_errors(self) -> Self {
        self.response::<LauncherError>(400, "The name is invalid")
            .response::<LauncherError>(404, "There is no such process, or no launcher")
            .response::<LauncherError>(409, "The state of the process does not allow the action")
            .response::<LauncherError>(500, "The action failed")
    }

    /// Sets the description of a response and returns the response.
    fn describe(&mut self, status: u16, description: &str) -> &mut Value {
        let response = &mut self.operation["responses"][status.to_string()];
        response["description"] = description.into();
        response
    }
}

fn reference<T: ToSchema>() -> Value {
    json!({"$ref": format!("#/components/schemas/{}", T::name())})
}
