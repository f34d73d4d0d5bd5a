//! Keeps each S3 object as a file, so that a test can start from the objects of an earlier release.

use super::Request;
use percent_encoding::percent_decode_str;
use std::collections::BTreeMap;
use std::path::Path;

/// The name of the only bucket.
pub const BUCKET: &str = "objects";
/// The access key that may only read and list.
pub const READ_ONLY_KEY: &str = "read-only";

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8().unwrap().into_owned()
}

/// Returns the HTTP status and the body.
pub(crate) fn respond(root: &Path, request: &Request) -> (u16, Vec<u8>) {
    let (method, target) = request.line.split_once(' ').unwrap();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let key = decode(path.strip_prefix(&format!("/{BUCKET}/")).unwrap());
    let file = root.join(&key);
    let is_read_only = request.headers["authorization"].contains(READ_ONLY_KEY);
    match method {
        "PUT" | "DELETE" if is_read_only => {
            (403, b"<Error><Code>AccessDenied</Code></Error>".to_vec())
        }
        "GET" if key.is_empty() => (200, list(root, query).into_bytes()),
        "GET" | "DELETE" if !file.is_file() => {
            (404, b"<Error><Code>NoSuchKey</Code></Error>".to_vec())
        }
        // HTTP allows a server to ignore `Range` and return the whole object.
        "GET" => (200, std::fs::read(file).unwrap()),
        "PUT" if request.headers.contains_key("if-none-match") && file.exists() => {
            (412, Vec::new())
        }
        "PUT" => {
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, &request.body).unwrap();
            (200, Vec::new())
        }
        "DELETE" => {
            std::fs::remove_file(file).unwrap();
            (204, Vec::new())
        }
        _ => (405, Vec::new()),
    }
}

/// Answers `ListObjectsV2` with a single page.
fn list(root: &Path, query: &str) -> String {
    let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    let query: BTreeMap<_, _> = pairs.map(|(name, value)| (name, decode(value))).collect();
    let after = query.get("start-after").map_or("", String::as_str);
    let mut document = "<ListBucketResult><IsTruncated>false</IsTruncated>".to_owned();
    for (key, bytes) in object_sizes(root) {
        if key.starts_with(&query["prefix"]) && key.as_str() > after {
            document += &format!("<Contents><Key>{key}</Key><Size>{bytes}</Size></Contents>");
        }
    }
    document + "</ListBucketResult>"
}

fn object_sizes(root: &Path) -> BTreeMap<String, u64> {
    let mut sizes = BTreeMap::new();
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path);
            } else {
                let key = path.strip_prefix(root).unwrap().display().to_string();
                sizes.insert(key, path.metadata().unwrap().len());
            }
        }
    }
    sizes
}
