//! Keeps the routes, their parameters and their keys, and the reference page that lists them.

use super::description;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fmt::Write as _;

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Returns the method and path of each operation, and its description.
fn operations(api: &Value) -> Vec<(String, &Value)> {
    let paths = entries(&api["paths"]);
    paths
        .flat_map(|(path, item)| {
            entries(item).map(move |(method, it)| (format!("{} {path}", method.to_uppercase()), it))
        })
        .collect()
}

/// Returns the keys of a schema, nested ones with their path, and whether each is required.
fn keys(api: &Value, schema: &Value, prefix: &str) -> Vec<(String, bool)> {
    if let Some(reference) = schema["$ref"].as_str() {
        return keys(api, api.pointer(&reference[1..]).expect(reference), prefix);
    }
    let parts = items(&schema["allOf"])
        .chain(items(&schema["oneOf"]))
        .chain(schema.get("items"));
    let mut found = Vec::from_iter(parts.flat_map(|part| keys(api, part, prefix)));
    for (key, property) in entries(&schema["properties"]) {
        found.push((
            format!("{prefix}{key}"),
            items(&schema["required"]).any(|it| it == key),
        ));
        found.extend(keys(api, property, &format!("{prefix}{key}.")));
    }
    found
}

/// Returns the query parameters and the keys of the body, and whether each is required.
fn inputs(api: &Value, operation: &Value) -> Vec<(String, bool)> {
    let query = items(&operation["parameters"]).filter(|it| it["in"] == "query");
    let query = query.map(|it| {
        (
            format!("?{}", it["name"].as_str().unwrap()),
            it["required"] == true,
        )
    });
    query
        .chain(keys(
            api,
            &operation["requestBody"]["content"]["application/json"]["schema"],
            "",
        ))
        .collect()
}

fn result(operation: &Value) -> &Value {
    &operation["responses"]["200"]["content"]["application/json"]["schema"]
}

#[test]
fn the_interface_keeps_the_http_routes() {
    let (api, mut lines) = (description(), BTreeSet::new());
    for (route, operation) in operations(&api) {
        let inputs = inputs(&api, operation);
        let required = Vec::from_iter(
            inputs
                .iter()
                .filter(|(_, is)| *is)
                .map(|(key, _)| key.as_str()),
        );
        let document = result(operation)["$ref"]
            .as_str()
            .unwrap()
            .rsplit('/')
            .next()
            .unwrap();
        // A further required input would change this line, as it would break clients.
        lines.insert(format!(
            "{route} is {}, needs [{}], returns {document}",
            operation["operationId"],
            required.join(" ")
        ));
        lines.extend(inputs.iter().map(|(key, _)| format!("{route} takes {key}")));
        lines.extend(
            keys(&api, result(operation), "")
                .iter()
                .map(|(key, _)| format!("{document} has {key}")),
        );
    }
    interface::assert_compatible("http-api.txt", &lines);
}

#[test]
fn the_reference_lists_the_http_routes() {
    let api = description();
    let mut page = String::from(
        "# HTTP routes\n\nThese are the routes of the [HTTP API](../operating/http-api.md). Inputs that begin with `?` \
         belong in the query, and the others in a JSON body. **Bold** ones are required.\n\n\
         | route | purpose | inputs |\n|---|---|---|\n",
    );
    for (route, operation) in operations(&api) {
        let inputs = inputs(&api, operation)
            .into_iter()
            .filter(|(key, _)| !key.contains('.'));
        let inputs = Vec::from_iter(inputs.map(|(key, is_required)| {
            if is_required {
                format!("**`{key}`**")
            } else {
                format!("`{key}`")
            }
        }));
        let purpose = operation["summary"]
            .as_str()
            .expect(&route)
            .replace('\n', " ");
        writeln!(page, "| `{route}` | {purpose} | {} |", inputs.join(", ")).unwrap();
    }
    interface::reference::check_page("http-routes.md", &page).unwrap();
}
