//! The worker threads of one file. No two files share a thread or a queue, so a disk that hangs stops only its own ops.

use super::file_call::FileCall;
use crate::driver::Done;
use crate::error::Errno;
use crate::mailbox::Mailbox;
use crate::slab::Key;
use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

/// The most threads of one file, and therefore the queue depth at its device. Threads start when they are first needed.
pub(super) const THREADS_MAX: usize = 16;
/// The index of the doorbell that announces results. The driver creates it first, and the app never sees it.
pub(super) const WORKERS_DOORBELL: usize = 0;

const NO_PANIC: &str = "no thread panics while it holds the queue";

/// An op, and the result of its call.
pub(super) type CallResult = (Key, Result<Done, Errno>);

#[derive(Default)]
struct Queue {
    /// The calls that no thread has taken yet. The driver's limit on ops bounds them.
    calls: VecDeque<(Key, FileCall)>,
    /// The number of threads that wait for a call, including those that were notified and have not run yet.
    idle_threads: usize,
    is_closed: bool,
}

struct Shared {
    queue: Mutex<Queue>,
    changed: Condvar,
    results: Mailbox<CallResult>,
    /// While a test holds this for writing, calls block as they would on a disk that hangs.
    #[cfg(test)]
    stall: Arc<std::sync::RwLock<()>>,
}

/// The reactor's side of a file's threads. They sleep while there is no call, and exit when this is dropped.
pub(super) struct Workers {
    shared: Arc<Shared>,
    threads: usize,
    threads_max: usize,
}

impl Workers {
    /// Starts the first thread. `results` must have room for the results of all calls.
    pub(super) fn start(results: Mailbox<CallResult>) -> Result<Self, Errno> {
        let shared = Shared {
            queue: Mutex::default(),
            changed: Condvar::new(),
            results,
            #[cfg(test)]
            stall: Arc::default(),
        };
        let mut workers = Self {
            shared: Arc::new(shared),
            threads: 0,
            threads_max: THREADS_MAX,
        };
        workers.start_thread()?;
        Ok(workers)
    }

    fn start_thread(&mut self) -> Result<(), Errno> {
        let shared = Arc::clone(&self.shared);
        let builder = std::thread::Builder::new().name("file-worker".to_owned());
        let started = builder.spawn(move || shared.run_calls());
        started.map_err(|error| Errno::of(&error))?;
        self.threads += 1;
        Ok(())
    }

    /// Queues a call. Unless it is withdrawn, its result arrives in the mailbox exactly once.
    pub(super) fn push(&mut self, key: Key, call: FileCall) {
        let mut queue = self.shared.lock();
        queue.calls.push_back((key, call));
        let has_idle_thread = queue.calls.len() <= queue.idle_threads;
        drop(queue);
        if has_idle_thread {
            self.shared.changed.notify_one();
        } else if self.threads < self.threads_max
            && let Err(errno) = self.start_thread()
        {
            self.threads_max = self.threads;
            tracing::warn!(
                threads = self.threads,
                "disk IO is slower, because a file cannot get more worker threads: {errno}; raise the limit on tasks"
            );
        }
    }

    /// Removes a call from the queue. Returns false if a thread has already taken it.
    pub(super) fn withdraw(&self, key: Key) -> bool {
        let calls = &mut self.shared.lock().calls;
        let index = calls.iter().position(|(queued, _)| *queued == key);
        index.and_then(|index| calls.remove(index)).is_some()
    }

    /// Removes all calls that no thread has taken, and returns their ops.
    pub(super) fn withdraw_all(&self) -> Vec<Key> {
        let calls = &mut self.shared.lock().calls;
        calls.drain(..).map(|(key, _)| key).collect()
    }

    #[cfg(test)]
    pub(super) fn stall(&self) -> Arc<std::sync::RwLock<()>> {
        Arc::clone(&self.shared.stall)
    }

    #[cfg(test)]
    pub(super) fn queued_calls(&self) -> usize {
        self.shared.lock().calls.len()
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.shared.lock().is_closed = true;
        self.shared.changed.notify_all();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect(NO_PANIC)
    }

    fn run_calls(&self) {
        while let Some((key, call)) = self.next_call() {
            #[cfg(test)]
            drop(self.stall.read());
            let sent = self.results.send((key, call.run()));
            assert!(sent.is_ok(), "poll: more results than ops");
        }
    }

    /// Waits for a call. Returns `None` once the file is closed.
    fn next_call(&self) -> Option<(Key, FileCall)> {
        let mut queue = self.lock();
        while queue.calls.is_empty() && !queue.is_closed {
            queue.idle_threads += 1;
            queue = self.changed.wait(queue).expect(NO_PANIC);
            queue.idle_threads -= 1;
        }
        queue.calls.pop_front()
    }
}
