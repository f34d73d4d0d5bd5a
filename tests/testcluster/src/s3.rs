//! An S3 server on loopback. It serves a directory, or injects faults from a script of replies and records the
//! requests. It can also act as an HTTP proxy to itself. It does not check signatures; `tests/conform/s3.sh` tests the
//! client against real servers.

mod files;
pub mod proxy;

pub use files::{BUCKET, READ_ONLY_KEY};

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// A self-signed certificate for 127.0.0.1 that is valid for 100 years, and its key.
pub const CERTIFICATE: &str = include_str!("s3/loopback_certificate.pem");
const KEY: &str = include_str!("s3/loopback_key.pem");

#[derive(Clone, Debug)]
pub enum Reply {
    /// Sends this text, which need not be a complete response.
    Send(String),
    /// Closes the connection.
    Close,
    /// Accepts a `CONNECT` request, and continues with TLS.
    Tunnel,
}

impl Reply {
    pub fn new(status: u16, body: &str) -> Self {
        Self::with_headers(status, "", body)
    }

    /// Builds a response with additional headers. Each header must end with CRLF.
    pub fn with_headers(status: u16, headers: &str, body: &str) -> Self {
        Self::Send(format!(
            "HTTP/1.1 {status} -\r\n{headers}content-length: {}\r\n\r\n{body}",
            body.len()
        ))
    }

    pub fn ok() -> Self {
        Self::new(200, "")
    }

    pub fn error(status: u16, code: &str) -> Self {
        Self::new(
            status,
            &format!("<?xml version=\"1.0\"?><Error><Code>{code}</Code></Error>"),
        )
    }

    pub fn silence() -> Self {
        Self::Send(String::new())
    }

    /// Builds a listing with these elements, and with an object of five bytes for each name.
    pub fn listing(elements: &str, names: &[&str]) -> Self {
        let object =
            |name| format!("<Contents><Key>some/where/{name}</Key><Size>5</Size></Contents>");
        let objects: String = names.iter().map(object).collect();
        Self::new(
            200,
            &format!("<ListBucketResult>{elements}{objects}</ListBucketResult>"),
        )
    }

    pub fn last_page(names: &[&str]) -> Self {
        Self::listing("<IsTruncated>false</IsTruncated>", names)
    }
}

#[derive(Clone, Debug)]
pub struct Request {
    /// The method and the target.
    pub line: String,
    pub headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
}

#[derive(Clone, Debug)]
pub struct Server {
    pub address: SocketAddr,
    tls: bool,
    /// The directory of the objects. The lock makes each request atomic.
    root: Option<Arc<Mutex<PathBuf>>>,
    replies: Arc<Mutex<VecDeque<Reply>>>,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl Server {
    /// Serves the files below `root` until the process ends.
    pub fn with_files(root: &Path) -> Self {
        std::fs::create_dir_all(root).unwrap();
        Self::listen(VecDeque::new(), false, Some(root))
    }

    /// Gives these replies, one for each request.
    pub fn start(replies: impl IntoIterator<Item = Reply>) -> Self {
        Self::listen(replies.into_iter().collect(), false, None)
    }

    pub fn start_tls(replies: impl IntoIterator<Item = Reply>) -> Self {
        Self::listen(replies.into_iter().collect(), true, None)
    }

    fn listen(replies: VecDeque<Reply>, tls: bool, root: Option<&Path>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Self {
            address: listener.local_addr().unwrap(),
            tls,
            root: root.map(|root| Arc::new(Mutex::new(root.to_owned()))),
            replies: Arc::new(Mutex::new(replies)),
            requests: Arc::default(),
        };
        let shared = server.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let (server, stream) = (shared.clone(), stream.unwrap());
                // An IO error means that the client has closed this connection.
                std::thread::spawn(move || server.connection(stream));
            }
        });
        server
    }

    pub fn url(&self) -> String {
        format!("http{}://{}", if self.tls { "s" } else { "" }, self.address)
    }

    pub fn requests(&self) -> Vec<Request> {
        self.requests.lock().unwrap().clone()
    }

    /// Checks that every reply was used, and returns the requests.
    #[track_caller]
    pub fn finish(&self) -> Vec<Request> {
        assert_eq!(
            self.replies.lock().unwrap().len(),
            0,
            "{:?}",
            self.requests()
        );
        self.requests()
    }

    fn connection(&self, mut stream: TcpStream) -> io::Result<()> {
        if self.tls || self.serve(&mut stream)? {
            let certificate = CertificateDer::from_pem_slice(CERTIFICATE.as_bytes()).unwrap();
            let key = PrivateKeyDer::from_pem_slice(KEY.as_bytes()).unwrap();
            #[expect(
                deprecated,
                reason = "the other provider is a C library that takes minutes to build"
            )]
            let provider = rustls::crypto::ring::default_provider();
            let config = ServerConfig::builder_with_provider(provider.into())
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(vec![certificate], key);
            let connection = ServerConnection::new(Arc::new(config.unwrap())).unwrap();
            self.serve(StreamOwned::new(connection, stream))?;
        }
        Ok(())
    }

    /// Serves requests until the connection ends or becomes a tunnel. Returns whether it became a tunnel.
    fn serve(&self, stream: impl Read + Write) -> io::Result<bool> {
        let mut stream = BufReader::new(stream);
        while let Some(request) = read_request(&mut stream)? {
            if let Some(root) = &self.root {
                let (status, body) = files::respond(&root.lock().unwrap(), &request);
                let head = format!(
                    "HTTP/1.1 {status} -\r\ncontent-length: {}\r\n\r\n",
                    body.len()
                );
                stream
                    .get_mut()
                    .write_all(&[head.into_bytes(), body].concat())?;
                continue;
            }
            let reply = self.replies.lock().unwrap().pop_front();
            self.requests.lock().unwrap().push(request);
            match reply.expect("more requests than replies") {
                Reply::Send(text) => stream.get_mut().write_all(text.as_bytes())?,
                Reply::Close => break,
                Reply::Tunnel => {
                    return stream
                        .get_mut()
                        .write_all(b"HTTP/1.1 200 -\r\n\r\n")
                        .map(|()| true);
                }
            }
            stream.get_mut().flush()?;
        }
        Ok(false)
    }
}

fn read_request(stream: &mut BufReader<impl Read>) -> io::Result<Option<Request>> {
    let mut lines = stream.by_ref().lines();
    let Some(line) = lines.next().transpose()? else {
        return Ok(None);
    };
    let mut headers = BTreeMap::new();
    for line in lines {
        let line = line?;
        let Some((name, value)) = line.split_once(": ") else {
            break;
        };
        headers.insert(name.to_lowercase(), value.to_owned());
    }
    let mut body = vec![
        0;
        headers
            .get("content-length")
            .map_or(0, |bytes| bytes.parse().unwrap())
    ];
    stream.read_exact(&mut body)?;
    let line = line.trim_end_matches(" HTTP/1.1").to_owned();
    Ok(Some(Request {
        line,
        headers,
        body,
    }))
}
