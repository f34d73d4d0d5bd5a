//! Handles Ctrl-C. While a command waits for an operation that continues in the background, Ctrl-C ends the wait, and
//! the command reports what continues. At any other time, and when pressed a second time, it ends the program as usual.

use operations::Failure;
use std::cell::Cell;
use std::rc::Rc;
use tokio::signal::ctrl_c;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;

/// The exit code that a shell expects from a program that was ended by SIGINT.
const EXIT_INTERRUPTED: i32 = 130;

#[derive(Clone, Default)]
pub(crate) struct Interrupts(Rc<Shared>);

#[derive(Default)]
struct Shared {
    is_listening: Cell<bool>,
    is_waiting: Cell<bool>,
    interrupted: Notify,
}

/// A guard that clears `is_waiting`, even if the waiting future is dropped.
struct Wait<'a>(&'a Shared);

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        self.0.is_waiting.set(false);
    }
}

impl Interrupts {
    /// Waits for `work`. Returns `None` if the user presses Ctrl-C first. Needs a `LocalSet`.
    pub(crate) async fn during<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.listen();
        self.0.is_waiting.set(true);
        let _wait = Wait(&self.0);
        tokio::select! {
            ended = work => Some(ended),
            () = self.0.interrupted.notified() => None,
        }
    }

    fn listen(&self) {
        if self.0.is_listening.replace(true) {
            return;
        }
        let shared = Rc::clone(&self.0);
        tokio::task::spawn_local(async move {
            while ctrl_c().await.is_ok() {
                if !shared.is_waiting.replace(false) {
                    std::process::exit(EXIT_INTERRUPTED);
                }
                shared.interrupted.notify_one();
            }
        });
    }
}

/// Completes at the first SIGINT or SIGTERM.
pub(crate) fn stop_signal() -> Result<impl Future<Output = ()>, Failure> {
    let listen = |kind| {
        signal(kind).map_err(|reason| Failure::error(format!("cannot handle signals: {reason}")))
    };
    let (mut interrupt, mut terminate) = (
        listen(SignalKind::interrupt())?,
        listen(SignalKind::terminate())?,
    );
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}
