//! Serves the gRPC services of a driver program on a Unix socket.

use anyhow::{Context as _, Result};
use clap::Args;
use daemon::service;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::ExitCode;
use std::str::FromStr;
use tokio::net::UnixListener;
use tokio::task::LocalSet;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::server::Router;

/// The socket at which the sidecars and kubelet reach a program, such as `unix:///csi/csi.sock`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint(pub PathBuf);

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let path = text.strip_prefix("unix://").unwrap_or(text);
        if path.starts_with('/') {
            return Ok(Self(path.into()));
        }
        Err(format!(
            "{text:?} is not a unix socket; use unix:// and an absolute path"
        ))
    }
}

/// The command-line options that both programs of the driver share.
#[derive(Debug, Args)]
pub struct Service {
    /// Listen on this Unix socket.
    #[arg(long, env = "CSI_ENDPOINT", default_value = "unix:///csi/csi.sock")]
    pub endpoint: Endpoint,
    /// Select which messages are logged: a log level such as `info`, or levels for individual modules such as
    /// `ubs_csi=debug,info`.
    #[arg(long, env = "UBS_LOG", default_value = "info", value_name = "FILTER")]
    log: String,
}

impl Service {
    /// Serves calls on one thread until SIGTERM or SIGINT. Calls that are in progress then are dropped, and their
    /// callers retry them.
    pub fn run(&self, services: impl FnOnce() -> Router) -> ExitCode {
        let begun = service::init_logging(&self.log).map_err(anyhow::Error::msg);
        let ended = begun.and_then(|()| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            let program = async { serve(&self.endpoint, services()).await };
            LocalSet::new().block_on(&runtime, program)
        });
        match ended {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("error: {error:#}");
                ExitCode::FAILURE
            }
        }
    }
}

/// Serves calls until SIGTERM or SIGINT.
pub async fn serve(endpoint: &Endpoint, services: Router) -> Result<()> {
    let path = &endpoint.0;
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("cannot remove {}", path.display()));
        }
        _ => {}
    }
    let listener = UnixListener::bind(path);
    let listener = listener.with_context(|| format!("cannot listen at {}", path.display()))?;
    tracing::info!(endpoint = %path.display(), "serving");
    tokio::select! {
        ended = services.serve_with_incoming(UnixListenerStream::new(listener)) => Ok(ended?),
        signal = service::stop_requested() => {
            tracing::info!(signal = signal?, "stopping");
            Ok(())
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn an_endpoint_is_a_socket_with_an_absolute_path() {
        let csi = Endpoint("/csi/csi.sock".into());
        assert_eq!("unix:///csi/csi.sock".parse(), Ok(csi.clone()));
        assert_eq!("/csi/csi.sock".parse(), Ok(csi));
        for wrong in ["", "csi.sock", "unix://csi.sock", "tcp://127.0.0.1:1"] {
            assert!(wrong.parse::<Endpoint>().is_err(), "{wrong:?}");
        }
    }
}
