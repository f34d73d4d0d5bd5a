//! One thread for TLS handshakes and for signing certificates. On the thread that runs Raft, the handshakes of
//! thousands of daemons after a leader change would delay heartbeats and cause the next election.

use std::cell::RefCell;
use std::io;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

/// The thread starts with its first task, and ends when this value is dropped.
#[derive(Debug, Default)]
pub(crate) struct CryptoThread(RefCell<Option<(Handle, oneshot::Sender<()>)>>);

impl CryptoThread {
    /// Polls `work` on the thread, until it is complete or the returned future is dropped. Its sockets stay registered
    /// with the caller's runtime.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, String> {
        let handle = self.handle();
        let handle = handle.map_err(|e| format!("cannot start the thread for TLS: {e}"))?;
        let task = AbortOnDropHandle::new(handle.spawn(work));
        task.await.map_err(|e| e.to_string())
    }

    fn handle(&self) -> io::Result<Handle> {
        if let Some((handle, _)) = &*self.0.borrow() {
            return Ok(handle.clone());
        }
        let runtime = Builder::new_current_thread().build()?;
        let handle = runtime.handle().clone();
        let (alive, dropped) = oneshot::channel::<()>();
        // A runtime must not be dropped in an asynchronous context, so it is handed over only once the thread exists.
        let (hand_over, handed) = std::sync::mpsc::channel::<tokio::runtime::Runtime>();
        let serve = move || handed.recv().map(|runtime| runtime.block_on(dropped));
        if let Err(error) = std::thread::Builder::new().name("tls".into()).spawn(serve) {
            runtime.shutdown_background();
            return Err(error);
        }
        hand_over.send(runtime).expect("the thread waits for it");
        self.0.replace(Some((handle.clone(), alive)));
        Ok(handle)
    }
}
