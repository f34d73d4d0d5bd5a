//! A minimal S3 server on loopback that keeps each object as a file, so that a test can start from the objects of an
//! earlier release. It does not check signatures. `tests/conform/s3.sh` tests the client against real servers.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// The name of the only bucket.
pub(super) const BUCKET: &str = "objects";
/// The access key that may only read and list.
pub(super) const READ_ONLY_KEY: &str = "read-only";

/// Serves the files below `root` until the process ends.
pub(super) fn start(root: &Path) -> SocketAddr {
    std::fs::create_dir_all(root).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let root = Arc::new(Mutex::new(root.to_owned()));
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (stream, root) = (stream.unwrap(), root.clone());
            // An IO error means that the client has ended, and concerns only this connection.
            std::thread::spawn(move || serve(&stream, &root));
        }
    });
    address
}

struct Request {
    method: String,
    key: String,
    query: BTreeMap<String, String>,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

fn serve(mut stream: &TcpStream, root: &Mutex<PathBuf>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    while let Some(request) = read_request(&mut reader)? {
        let (status, body) = respond(&root.lock().unwrap(), &request);
        let head = format!(
            "HTTP/1.1 {status} -\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all(&[head.into_bytes(), body].concat())?;
    }
    Ok(())
}

/// Returns `None` when the client has closed the connection.
fn read_request(reader: &mut BufReader<&TcpStream>) -> io::Result<Option<Request>> {
    let mut lines = reader.by_ref().lines();
    let Some(first) = lines.next().transpose()? else {
        return Ok(None);
    };
    let mut headers = BTreeMap::new();
    for line in lines {
        let line = line?;
        let Some((name, value)) = line.split_once(": ") else {
            break;
        };
        headers.insert(name.to_owned(), value.to_owned());
    }
    let mut body = vec![
        0;
        headers
            .get("content-length")
            .map_or(0, |n| n.parse().unwrap())
    ];
    reader.read_exact(&mut body)?;
    let words: Vec<&str> = first.split(' ').collect();
    let (path, query) = words[1].split_once('?').unwrap_or((words[1], ""));
    let query = query.split('&').filter_map(|pair| pair.split_once('='));
    Ok(Some(Request {
        method: words[0].to_owned(),
        key: percent_decode(path.strip_prefix(&format!("/{BUCKET}/")).unwrap()),
        query: query
            .map(|(name, value)| (name.to_owned(), percent_decode(value)))
            .collect(),
        headers,
        body,
    }))
}

fn percent_decode(text: &str) -> String {
    let mut parts = text.split('%');
    let mut decoded = parts.next().unwrap().to_owned();
    for part in parts {
        decoded.push(u8::from_str_radix(&part[..2], 16).unwrap().into());
        decoded.push_str(&part[2..]);
    }
    decoded
}

/// Returns the HTTP status and the body.
fn respond(root: &Path, request: &Request) -> (u16, Vec<u8>) {
    let file = root.join(&request.key);
    let is_read_only = request.headers["authorization"].contains(READ_ONLY_KEY);
    match request.method.as_str() {
        "PUT" | "DELETE" if is_read_only => {
            (403, b"<Error><Code>AccessDenied</Code></Error>".to_vec())
        }
        "GET" if request.key.is_empty() => (200, list(root, &request.query).into_bytes()),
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
fn list(root: &Path, query: &BTreeMap<String, String>) -> String {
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
