//! Runs a reactor on a dedicated thread, with its own driver, arena, app and mailbox. A program may run several reactors;
//! they share nothing and pass nothing to each other.

use crate::any_driver::{AnyDriver, DriverKind};
use crate::app::App;
use crate::driver::{Driver, Token};
use crate::error::{Errno, SetupError};
use crate::mailbox::Mailbox;
use crate::uring::UringConfig;
use std::sync::mpsc;
use std::thread::{Builder, JoinHandle};

/// A reactor that runs on a dedicated thread.
#[derive(Debug)]
pub struct ReactorThread<M> {
    /// Sends messages to the reactor's app.
    pub mailbox: Mailbox<M>,
    /// The reactor's thread, which exits when the app is finished.
    pub thread: JoinHandle<()>,
}

/// The configuration of a reactor's mailbox.
#[derive(Clone, Copy, Debug)]
pub struct MailboxConfig {
    /// The token with which the mailbox's doorbell is delivered.
    pub token: Token,
    /// The mailbox's capacity. Sending to a full mailbox returns the message to the sender.
    pub messages_max: usize,
}

impl<M: Send + 'static> ReactorThread<M> {
    /// Starts the thread and calls `make` on it to build the app.
    pub fn start<A: App>(
        name: &str,
        kind: DriverKind,
        config: UringConfig,
        mailbox_config: MailboxConfig,
        make: impl FnOnce(&AnyDriver, Mailbox<M>) -> A + Send + 'static,
    ) -> Result<Self, SetupError> {
        let (started, receiver) = mpsc::channel();
        let run = move || {
            let made = AnyDriver::new(kind, config).and_then(|mut driver| {
                let bell = driver.doorbell(mailbox_config.token)?;
                Ok((driver, Mailbox::new(mailbox_config.messages_max, bell)))
            });
            let (mut driver, mailbox) = match made {
                Ok(made) => made,
                Err(error) => return drop(started.send(Err(error))),
            };
            let mut app = make(&driver, mailbox.clone());
            drop(started.send(Ok(mailbox)));
            driver.run(&mut app);
        };
        let thread = Builder::new().name(name.to_owned()).spawn(run);
        let thread = thread.map_err(|error| SetupError::Call {
            what: format!("start the thread {name}"),
            errno: Errno::of(&error),
        })?;
        let mailbox = receiver
            .recv()
            .unwrap_or_else(|_| panic!("thread {name} panicked during startup"))?;
        Ok(Self { mailbox, thread })
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::{ArenaConfig, Completion};
    use std::thread::{self, ThreadId};

    const TOKEN: Token = Token::of(1);

    /// Replies with the ID of the thread that it runs on, and then finishes.
    struct Once {
        mailbox: Mailbox<mpsc::Sender<ThreadId>>,
        over: bool,
    }

    impl App for Once {
        fn on_completion(&mut self, _: &mut dyn Driver, completion: Completion) {
            assert_eq!(completion.token, TOKEN);
            while let Some(requester) = self.mailbox.recv() {
                requester.send(thread::current().id()).unwrap();
                self.over = true;
            }
        }

        fn on_iteration_end(&mut self, _: &mut dyn Driver) {}

        fn is_finished(&self) -> bool {
            self.over
        }
    }

    fn config() -> UringConfig {
        UringConfig {
            arena: ArenaConfig::of([4, 1, 1]),
            ..UringConfig::default()
        }
    }

    #[test]
    fn two_reactors_run_on_separate_threads() {
        let mailbox_config = MailboxConfig {
            token: TOKEN,
            messages_max: 4,
        };
        let start = |name, kind| {
            let make = |_: &AnyDriver, mailbox| Once {
                mailbox,
                over: false,
            };
            ReactorThread::start(name, kind, config(), mailbox_config, make).unwrap()
        };
        let ran_on = |reactor: ReactorThread<mpsc::Sender<ThreadId>>| {
            let (requester, response) = mpsc::channel();
            let thread = reactor.thread.thread().id();
            reactor.mailbox.send(requester).unwrap();
            assert_eq!(response.recv().unwrap(), thread);
            reactor.thread.join().unwrap();
            thread
        };
        let (one, two) = (
            start("one", DriverKind::Uring),
            start("two", DriverKind::Poll),
        );
        assert_ne!(ran_on(one), ran_on(two));
    }

    #[test]
    fn a_reactor_that_cannot_start_returns_an_error() {
        let mailbox_config = MailboxConfig {
            token: TOKEN,
            messages_max: 4,
        };
        let none = UringConfig {
            ops_max: 0,
            sq_entries: 0,
            ..config()
        };
        let make = |_: &AnyDriver, mailbox: Mailbox<mpsc::Sender<ThreadId>>| Once {
            mailbox,
            over: false,
        };
        assert!(
            ReactorThread::start("none", DriverKind::Uring, none, mailbox_config, make).is_err()
        );
    }
}
