//! Encrypts the plaintext of a send, one round of buffers at a time. A worker thread encrypts a long round, so that the
//! replicas of one volume use several cores. The reactor alone numbers the records and changes the key.

use crate::limits::{COPY_BYTES_MAX, LARGE_BYTES, OFFLOAD_BYTES_MIN, SEND_BUFFERS_MAX};
use crate::pool::Pool;
use crate::record::{Cipher, Records, sealed_bytes};
use reactor::offload::{Task, Workers};
use reactor::{Buf, BufMut, Doorbell, Errno};

/// The position in the parts of a send.
#[derive(Clone, Copy, Default)]
struct Cursor {
    part: usize,
    offset: usize,
}

impl Cursor {
    fn read(&mut self, parts: &[impl AsRef<[u8]>], mut into: &mut [u8]) {
        while !into.is_empty() {
            let bytes = &parts[self.part].as_ref()[self.offset..];
            let len = bytes.len().min(into.len()).min(COPY_BYTES_MAX);
            into[..len].copy_from_slice(&bytes[..len]);
            into = &mut into[len..];
            self.offset += len;
            if len == bytes.len() {
                (self.part, self.offset) = (self.part + 1, 0);
            }
        }
    }
}

/// The worker threads, and the doorbell by which they wake this reactor.
pub(crate) struct Offload {
    pub(crate) workers: Workers,
    pub(crate) doorbell: Doorbell,
}

/// The progress of the app's send.
#[derive(Default)]
pub(crate) struct Output {
    cursor: Cursor,
    /// The plaintext for which no record is reserved yet.
    left_bytes: usize,
    /// The round that a worker is encrypting.
    task: Option<Task<Cursor>>,
    /// The vector for the next inner send, kept to avoid an allocation.
    pub(crate) spare_parts: Vec<Buf>,
}

impl Output {
    pub(crate) fn begin(&mut self, len_bytes: u32) {
        assert!(self.task.is_none());
        (self.cursor, self.left_bytes) = (Cursor::default(), len_bytes as usize);
    }

    pub(crate) const fn has_plaintext(&self) -> bool {
        self.left_bytes > 0
    }

    pub(crate) const fn has_task(&self) -> bool {
        self.task.is_some()
    }

    /// Encrypts the next round and returns its ciphertext, or returns `None` if a worker encrypts it.
    pub(crate) fn seal(
        &mut self,
        cipher: &mut Cipher,
        pool: &mut Pool,
        offload: Option<&Offload>,
        plaintext: &[Buf],
    ) -> Result<Option<Vec<Buf>>, Errno> {
        if let Some(offload) = offload.filter(|_| self.left_bytes >= OFFLOAD_BYTES_MIN) {
            return self.spawn(cipher, pool, offload, plaintext).map(|()| None);
        }
        let mut sealed = std::mem::take(&mut self.spare_parts);
        while self.has_plaintext() && sealed.len() < SEND_BUFFERS_MAX {
            let (records, mut buffer) = self.reserve(cipher, pool)?;
            records.seal(|into| self.cursor.read(plaintext, into), buffer.bytes_mut());
            sealed.push(buffer.freeze());
        }
        Ok(Some(sealed))
    }

    fn spawn(
        &mut self,
        cipher: &mut Cipher,
        pool: &mut Pool,
        offload: &Offload,
        plaintext: &[Buf],
    ) -> Result<(), Errno> {
        let (mut round, mut buffers) = (Vec::new(), Vec::new());
        while self.has_plaintext() && buffers.len() < SEND_BUFFERS_MAX {
            let (records, buffer) = self.reserve(cipher, pool)?;
            round.push(records);
            buffers.push(buffer);
        }
        let mut cursor = self.cursor;
        let seal = move |plaintext: &[&[u8]], buffers: &mut [&mut [u8]]| {
            for (records, buffer) in round.into_iter().zip(buffers) {
                records.seal(|into| cursor.read(plaintext, into), buffer);
            }
            cursor
        };
        let (windows, done) = ((plaintext.to_vec(), buffers), offload.doorbell.clone());
        self.task = Some(offload.workers.spawn(windows, done, seal));
        Ok(())
    }

    /// Takes the next buffer, and reserves as many records in it as fit.
    #[inline]
    fn reserve(
        &mut self,
        cipher: &mut Cipher,
        pool: &mut Pool,
    ) -> Result<(Records, BufMut), Errno> {
        let wanted = u32::try_from(sealed_bytes(self.left_bytes)).expect("a send is short");
        let mut buffer = pool.take_for_output(wanted.min(LARGE_BYTES))?;
        let records = cipher.reserve(self.left_bytes, buffer.bytes_mut());
        self.left_bytes -= records.data_bytes();
        let end = u32::try_from(records.end()).expect("within the buffer");
        Ok((records, buffer.split_to(end)))
    }

    /// Returns the ciphertext of the worker's round, if it has finished.
    pub(crate) fn take_sealed(&mut self) -> Option<Vec<Buf>> {
        let (cursor, buffers) = self.task.take_if(|task| task.is_finished())?.join();
        self.cursor = cursor;
        let mut sealed = std::mem::take(&mut self.spare_parts);
        sealed.extend(buffers.into_iter().map(BufMut::freeze));
        Some(sealed)
    }

    /// Waits for the worker, and discards its round. Returns whether there was one.
    pub(crate) fn discard_task(&mut self) -> bool {
        self.task.take().is_some()
    }
}
