//! Runs computations on IO buffers in other threads, while the reactor continues.
//!
//! Windows cannot leave the reactor's thread. A [`Task`] therefore keeps them, and lends only their bytes to a worker.

use crate::arena::{Buf, BufMut};
use crate::driver::Doorbell;
use crossbeam::channel::{self, Receiver, Sender};
use std::num::NonZeroUsize;

type Job = Box<dyn FnOnce() + Send>;

/// Threads that several reactors can share. They sleep while there is no task, and exit when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Workers {
    /// Each job holds buffers of a reactor, which bounds this queue.
    jobs: Sender<Job>,
}

/// The bytes of a task's windows.
struct Lent {
    input: Vec<*const [u8]>,
    output: Vec<*mut [u8]>,
}

// SAFETY: the pointers refer to plain bytes, which the task reserves for its job.
unsafe impl Send for Lent {}

impl Lent {
    /// # Safety
    /// The windows must stay alive until this returns, and nothing else may access those of the output.
    unsafe fn pass_to<T>(self, work: impl FnOnce(&[&[u8]], &mut [&mut [u8]]) -> T) -> T {
        // SAFETY: the windows are alive, and the bytes of a shared window are never written.
        let input: Vec<_> = self.input.iter().map(|it| unsafe { &**it }).collect();
        // SAFETY: the windows are alive, and no other window covers the bytes of an exclusive one.
        let mut output: Vec<_> = self.output.iter().map(|it| unsafe { &mut **it }).collect();
        work(&input, &mut output)
    }
}

impl Workers {
    pub fn start(name: &str, threads: NonZeroUsize) -> std::io::Result<Self> {
        let (jobs, queue) = channel::unbounded::<Job>();
        for index in 0..threads.get() {
            let (queue, name) = (queue.clone(), format!("{name}-{index}"));
            let run = move || queue.iter().for_each(|job| job());
            std::thread::Builder::new().name(name).spawn(run)?;
        }
        Ok(Self { jobs })
    }

    /// Calls `work` in a worker with the bytes of the windows, and then rings the doorbell. `work` must not block.
    pub fn spawn<T: Send + 'static>(
        &self,
        (input, mut output): (Vec<Buf>, Vec<BufMut>),
        done: Doorbell,
        work: impl FnOnce(&[&[u8]], &mut [&mut [u8]]) -> T + Send + 'static,
    ) -> Task<T> {
        let shared = input.iter().map(|it| std::ptr::from_ref(it.bytes()));
        let exclusive = output
            .iter_mut()
            .map(|it| std::ptr::from_mut(it.bytes_mut()));
        let lent = Lent {
            input: shared.collect(),
            output: exclusive.collect(),
        };
        let (sender, result) = channel::bounded(1);
        let job = move || {
            // SAFETY: the task has the windows, and neither accesses nor drops them until `sender` has been used or
            // dropped. A task that is leaked keeps them forever. Moving a window does not move its bytes.
            let value = unsafe { lent.pass_to(work) };
            let sent = sender.send(value);
            assert!(sent.is_ok(), "offload: a task waits for its result");
            done.ring();
        };
        let task = Task {
            _input: input,
            output,
            result,
        };
        let queued = self.jobs.send(Box::new(job));
        assert!(queued.is_ok(), "offload: all workers have panicked");
        task
    }
}

/// A computation in a worker. Dropping it waits until the worker has finished with the windows.
#[derive(Debug)]
pub struct Task<T> {
    _input: Vec<Buf>,
    output: Vec<BufMut>,
    result: Receiver<T>,
}

impl<T> Task<T> {
    pub fn is_finished(&self) -> bool {
        !self.result.is_empty()
    }

    /// Returns the result and the output windows. Blocks unless the task is finished.
    pub fn join(mut self) -> (T, Vec<BufMut>) {
        let value = self.result.recv().expect("offload: a worker has panicked");
        self.result = channel::bounded(0).1; // disconnected, so that `drop` returns at once
        (value, std::mem::take(&mut self.output))
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        // An error means that the job has ended without a result, or that `join` has taken it.
        drop(self.result.recv());
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::{Arena, ArenaConfig};
    use std::sync::mpsc;

    fn windows(arena: &Arena) -> (Vec<Buf>, Vec<BufMut>) {
        let mut input = arena.take(3).unwrap();
        input.bytes_mut().copy_from_slice(b"abc");
        (vec![input.freeze()], vec![arena.take(3).unwrap()])
    }

    fn setup() -> (Arena, Workers) {
        let arena = Arena::on_demand(&ArenaConfig::of([2, 0, 0])).unwrap();
        (arena, Workers::start("test", NonZeroUsize::MIN).unwrap())
    }

    #[test]
    fn the_result_is_ready_when_the_doorbell_rings() {
        let (arena, workers) = setup();
        let (ring, rung) = mpsc::channel();
        let bell = Doorbell::new(move || ring.send(()).unwrap());
        let task = workers.spawn(windows(&arena), bell, |input, output| {
            output[0].copy_from_slice(input[0]);
            7
        });
        rung.recv().unwrap();
        assert!(task.is_finished());
        let (value, output) = task.join();
        assert_eq!((value, output[0].bytes()), (7, &b"abc"[..]));
    }

    #[test]
    fn a_dropped_task_keeps_its_windows_until_the_worker_has_finished() {
        let (arena, workers) = setup();
        let (finish, finished) = mpsc::channel();
        let task = workers.spawn(windows(&arena), Doorbell::new(|| ()), move |_, _| {
            std::thread::sleep(std::time::Duration::from_millis(50)); // the work
            finish.send(()).unwrap();
        });
        drop(task);
        assert_eq!((finished.try_recv(), arena.in_use_bytes()), (Ok(()), 0));
    }
}
