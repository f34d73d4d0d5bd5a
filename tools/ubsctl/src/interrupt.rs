//! Ctrl-C. While something is waited for that goes on without us, it ends the waiting, and the verb says what goes on;
//! at any other time, the second one included, it ends the program as usual.

use std::cell::Cell;
use std::rc::Rc;
use tokio::signal::ctrl_c;
use tokio::sync::Notify;

/// What a shell expects of a program that ended by SIGINT.
const EXIT_INTERRUPTED: i32 = 130;

#[derive(Clone, Default)]
pub(crate) struct Interrupts(Rc<Shared>);

#[derive(Default)]
struct Shared {
    is_begun: Cell<bool>,
    is_waiting: Cell<bool>,
    rung: Notify,
}

/// Ends the wait, even if its future is dropped.
struct Wait<'a>(&'a Shared);

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        self.0.is_waiting.set(false);
    }
}

impl Interrupts {
    /// Waits for `work`; `None`: the user does not want to. Needs a `LocalSet`.
    pub(crate) async fn during<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.listen();
        self.0.is_waiting.set(true);
        let _wait = Wait(&self.0);
        tokio::select! {
            ended = work => Some(ended),
            () = self.0.rung.notified() => None,
        }
    }

    fn listen(&self) {
        if self.0.is_begun.replace(true) {
            return;
        }
        let shared = Rc::clone(&self.0);
        tokio::task::spawn_local(async move {
            while ctrl_c().await.is_ok() {
                if !shared.is_waiting.replace(false) {
                    std::process::exit(EXIT_INTERRUPTED);
                }
                shared.rung.notify_one();
            }
        });
    }
}
