//! Answers requests on clientd's local Unix socket (the *host socket*), where programs such as the CSI driver ask about
//! attached volumes and their devices. It runs in clientd.

use super::HostState;
use crate::Filter;
use crate::client::MetadClient;
use capnp::Error;
use capnp::capability::Rc as CapRc;
use capnp::message::ReaderOptions;
use capnp_rpc::rpc_twoparty_capnp::Side;
use capnp_rpc::{RpcSystem, twoparty};
use control_state::Content;
use futures::io::AsyncReadExt as _;
use shardmap::units::{Epoch, VolumeId};
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};
use tokio_util::compat::TokioAsyncReadCompatExt as _;
use ubs_capnp::host_capnp::host;
use ubs_capnp::wire::Wire as _;

/// The delay after a failed accept. The usual cause is a lack of file descriptors, so some connections must close
/// first.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The state and channels from which clientd answers requests on the host socket.
#[derive(Clone, Debug)]
pub struct HostServer {
    /// Forwards requests about a volume's content to metad.
    pub client: MetadClient,
    pub state: watch::Receiver<HostState>,
    /// Receives the volumes whose device should be created again.
    pub renewals: mpsc::Sender<VolumeId>,
}

impl HostServer {
    /// Listens on a path, replacing the socket of an earlier process. Needs a `LocalSet`.
    pub fn listen(&self, socket: &Path) -> io::Result<()> {
        match std::fs::remove_file(socket) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = UnixListener::bind(socket)?;
        tokio::task::spawn_local(serve(self.clone(), listener));
        Ok(())
    }
}

async fn serve(server: HostServer, listener: UnixListener) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                tokio::task::spawn_local(connection(server.clone(), stream));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection on the host socket");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn connection(server: HostServer, stream: UnixStream) {
    let (reader, writer) = stream.compat().split();
    let network = twoparty::VatNetwork::new(reader, writer, Side::Server, ReaderOptions::new());
    let client: host::Client = capnp_rpc::new_client(server);
    if let Err(error) = RpcSystem::new(Box::new(network), Some(client.client)).await {
        tracing::debug!(%error, "a connection on the host socket ended");
    }
}

fn rpc_error(error: impl ToString) -> Error {
    Error::failed(error.to_string())
}

impl host::Server for HostServer {
    async fn state(
        self: CapRc<Self>,
        params: host::StateParams,
        mut results: host::StateResults,
    ) -> Result<(), Error> {
        let after = params.get()?.get_after();
        let mut state = self.state.clone();
        let newer = state.wait_for(|state| state.version != after).await;
        results.get().set_state(newer.map_err(rpc_error)?.put())
    }

    async fn may_format(
        self: CapRc<Self>,
        params: host::MayFormatParams,
        mut results: host::MayFormatResults,
    ) -> Result<(), Error> {
        let params = params.get()?;
        let (volume, epoch) = (
            VolumeId::get(params.get_volume())?,
            Epoch(params.get_epoch()),
        );
        let filter = Filter {
            name: volume.to_string(),
            ..Filter::default()
        };
        let found = self.client.volumes(filter).await.map_err(rpc_error)?;
        let found = found.list.iter().find(|v| v.id == volume);
        let may = found.is_some_and(|v| {
            v.epoch == epoch && !v.held_by.is_empty() && v.content == Content::Empty
        });
        results.get().set_may(may);
        Ok(())
    }

    async fn record(
        self: CapRc<Self>,
        params: host::RecordParams,
        mut results: host::RecordResults,
    ) -> Result<(), Error> {
        let params = params.get()?;
        let (volume, epoch) = (
            VolumeId::get(params.get_volume())?,
            Epoch(params.get_epoch()),
        );
        let content = Content::get(params.get_content())?;
        let recorded = self.client.record_content(volume, epoch, content).await;
        results.get().set_ours(recorded.map_err(rpc_error)?);
        Ok(())
    }

    async fn renew(
        self: CapRc<Self>,
        params: host::RenewParams,
        _: host::RenewResults,
    ) -> Result<(), Error> {
        let volume = VolumeId::get(params.get()?.get_volume())?;
        self.renewals.send(volume).await.map_err(rpc_error)
    }
}
