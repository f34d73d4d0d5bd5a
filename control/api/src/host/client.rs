//! Connects to clientd's local Unix socket (the *host socket*), so that other programs on the host, such as the CSI
//! driver, can ask about attached volumes and their devices.

use super::HostState;
use capnp::message::ReaderOptions;
use capnp_rpc::rpc_twoparty_capnp::Side;
use capnp_rpc::{RpcSystem, twoparty};
use control_state::Content;
use futures::io::AsyncReadExt as _;
use shardmap::units::{Epoch, VolumeId};
use std::io;
use std::path::Path;
use tokio::net::UnixStream;
use tokio::task::JoinHandle;
use tokio_util::compat::TokioAsyncReadCompatExt as _;
use ubs_capnp::host_capnp::host;
use ubs_capnp::wire::{Wire as _, Written as _};

/// A connection to the clientd of this host. Needs a `LocalSet`.
pub struct HostClient {
    host: host::Client,
    task: JoinHandle<()>,
}

impl std::fmt::Debug for HostClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("HostClient")
    }
}

impl Drop for HostClient {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn broken(error: capnp::Error) -> io::Error {
    io::Error::other(error.extra)
}

impl HostClient {
    pub async fn connect(socket: &Path) -> io::Result<Self> {
        let (reader, writer) = UnixStream::connect(socket).await?.compat().split();
        let network = twoparty::VatNetwork::new(reader, writer, Side::Client, ReaderOptions::new());
        let mut system = RpcSystem::new(Box::new(network), None);
        let host = system.bootstrap(Side::Server);
        let task = tokio::task::spawn_local(async move {
            if let Err(error) = system.await {
                tracing::debug!(%error, "connection to clientd ended");
            }
        });
        Ok(Self { host, task })
    }

    /// Returns the host's state as soon as its version differs from `after`.
    pub async fn state(&self, after: u64) -> io::Result<HostState> {
        let mut asked = self.host.state_request();
        asked.get().set_after(after);
        let answer = asked.send().promise.await.map_err(broken)?;
        let read = || HostState::get(answer.get()?.get_state());
        read().map_err(broken)
    }

    /// Returns whether the volume is attached under this epoch and has never been written to, according to metad's
    /// current state.
    pub async fn may_format(&self, volume: VolumeId, epoch: Epoch) -> io::Result<bool> {
        let mut asked = self.host.may_format_request();
        asked.get().set_volume(volume.put()).done();
        asked.get().set_epoch(epoch.0);
        let answer = asked.send().promise.await.map_err(broken)?;
        Ok(answer.get().map_err(broken)?.get_may())
    }

    /// Records what a volume will contain. Call this before any application may write to it. Returns false if the
    /// volume is not attached under this epoch.
    pub async fn record(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        content: Content,
    ) -> io::Result<bool> {
        let mut asked = self.host.record_request();
        asked.get().set_volume(volume.put()).done();
        asked.get().set_epoch(epoch.0);
        asked.get().set_content(content.put());
        let answer = asked.send().promise.await.map_err(broken)?;
        Ok(answer.get().map_err(broken)?.get_ours())
    }

    /// Asks clientd to replace a failed device. The new device is created once no process has the old one open.
    pub async fn renew(&self, volume: VolumeId) -> io::Result<()> {
        let mut asked = self.host.renew_request();
        asked.get().set_volume(volume.put()).done();
        asked.send().promise.await.map_err(broken)?;
        Ok(())
    }
}
