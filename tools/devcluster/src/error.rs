//! The errors of operations on a development cluster.

use std::io;
use std::path::PathBuf;

/// The size of `sockaddr_un.sun_path`, without the terminating zero.
pub(super) const SOCKET_PATH_BYTES_MAX: usize = 107;

/// The reason why an operation on the cluster failed. Every message names the daemon, file or directory concerned.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    #[error(
        "{dir} already holds a cluster; use `dev down --wipe` first or choose another directory"
    )]
    Exists { dir: PathBuf },
    #[error("{dir} holds no cluster (no cluster.json); create one with `dev up`")]
    None { dir: PathBuf },
    /// The directory was copied or moved, so the daemons' configurations point to another directory.
    #[error(
        "{dir} is a copy of {of}, or was moved from there, and its daemons would act on that directory; create a \
         separate cluster with `dev up --dir`"
    )]
    Copied { dir: PathBuf, of: PathBuf },
    #[error(
        "there is no program {program}; build all of them (`make build`), or give their directory with --programs"
    )]
    NoProgram { program: PathBuf },
    #[error(
        "{stores} stores of {} MiB do not fit into {dir}: {} MiB are free; use a smaller \
         --store-bytes or another --dir", store_bytes >> 20, free_bytes >> 20
    )]
    NoSpace {
        dir: PathBuf,
        stores: u16,
        store_bytes: u64,
        free_bytes: u64,
    },
    #[error(
        "the path of clientd's socket {socket} has {} bytes, and Linux allows {SOCKET_PATH_BYTES_MAX}; use a \
         shorter --dir", socket.as_os_str().len()
    )]
    SocketPathTooLong { socket: PathBuf },
    #[error("no daemon \"{name}\" here; there are {known}")]
    NoSuchDaemon { name: String, known: String },
    #[error("{name} has exited ({log}); its last log line is: {words}")]
    Ended {
        name: String,
        log: PathBuf,
        words: String,
    },
    #[error("{name} is already running as process {pid}")]
    Running { name: String, pid: i32 },
    #[error("{name} (process {pid}) did not exit within {seconds} s of {signal}; see {log}")]
    Stuck {
        name: String,
        pid: i32,
        signal: &'static str,
        seconds: u64,
        log: PathBuf,
    },
    #[error("{what}: {source}")]
    System { what: String, source: io::Error },
    #[error("{path} is damaged: {source}")]
    Damaged {
        path: PathBuf,
        source: serde_json::Error,
    },
}

/// Adds a description of the attempted operation to an IO error.
pub(crate) fn with_context<T>(what: impl Into<String>, result: io::Result<T>) -> Result<T, Fault> {
    result.map_err(|source| Fault::System {
        what: what.into(),
        source,
    })
}
