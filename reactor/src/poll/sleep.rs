//! How the `poll` driver's event loop waits, and how it records the events that end the wait.

use super::PollDriver;
use super::handles::{TIMER_TOKEN, WAKER_TOKEN, handle_of_token};
use std::io::ErrorKind;
use std::time::Duration;

impl PollDriver {
    /// Collects the sockets' events. If there is nothing to deliver, first sleeps until an event arrives, a doorbell
    /// is rung, or the clock reaches `until_ns`.
    pub(super) fn wait_for_events(&mut self, until_ns: Option<u64>) {
        let now_ns = self.clock_ns();
        let is_idle = self.ready.is_empty() && until_ns.is_none_or(|at_ns| at_ns > now_ns);
        let may_sleep = is_idle && self.doorbells.park();
        if may_sleep {
            self.timer_fd.set(until_ns, now_ns);
        }
        self.counters.enters += 1;
        self.counters.sleeps += u64::from(may_sleep);
        let timeout = (!may_sleep).then_some(Duration::ZERO);
        let polled = self.poll.poll(&mut self.events, timeout);
        self.doorbells.unpark();
        match polled {
            Ok(()) => self.record_events(),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => panic!("poll: epoll_wait failed: {error}"),
        }
    }

    fn record_events(&mut self) {
        for event in &self.events {
            match event.token() {
                WAKER_TOKEN => self.counters.wakeups += 1,
                TIMER_TOKEN => {}
                token => {
                    let handle = handle_of_token(token);
                    let socket = self.handles.socket(handle);
                    let socket = socket.expect("a socket leaves epoll before it is closed");
                    // After an error or a hang-up, the next call returns the reason.
                    socket.readable |=
                        event.is_readable() || event.is_read_closed() || event.is_error();
                    socket.writable |=
                        event.is_writable() || event.is_write_closed() || event.is_error();
                    self.runnable.push(handle);
                }
            }
        }
    }
}
