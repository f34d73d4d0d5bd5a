//! How a transfer reports notices and progress to the operator.

use std::fmt::Debug;
use std::sync::Arc;

pub trait Observer: Debug {
    /// Reports something that the operator should know, and that does not fail the transfer.
    fn notice(&self, text: &str);
    /// Begins a task whose position runs from 0 to `end`.
    fn begin(&self, label: String, end: u64) -> Arc<dyn Progress>;
}

/// The progress of one task.
pub trait Progress: Send + Sync {
    fn set_position(&self, position: u64);
    /// Sets the amount of data that the task has processed so far.
    fn set_data_bytes(&self, bytes: u64);
    fn finish(&self);
}

/// Formats a size in binary units, such as `1.5 GiB`.
pub fn size(bytes: u64) -> String {
    bytesize::ByteSize::b(bytes).display().iec().to_string()
}

#[cfg(test)]
pub(crate) mod test {
    use super::*;

    /// Discards all reports.
    #[derive(Debug)]
    pub(crate) struct Silent;

    impl Observer for Silent {
        fn notice(&self, _: &str) {}

        fn begin(&self, _: String, _: u64) -> Arc<dyn Progress> {
            Arc::new(Self)
        }
    }

    impl Progress for Silent {
        fn set_position(&self, _: u64) {}

        fn set_data_bytes(&self, _: u64) {}

        fn finish(&self) {}
    }
}
