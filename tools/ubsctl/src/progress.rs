//! Prints the progress bars and the notices of commands that read or write a whole snapshot.

use crate::output::{eprint_line, size};
use indicatif::{ProgressBar, ProgressStyle};
use std::sync::Arc;
use transfer::{Observer, Progress};

/// Creates a progress bar over the blocks of a volume. It is drawn on standard error, if that is a terminal.
pub(crate) fn progress(name: String, size_blocks: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{prefix}  [{bar:30}] {percent:>3} %  {msg}");
    let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = ProgressBar::new(size_blocks);
    bar.set_style(style.progress_chars("=> "));
    bar.set_prefix(name);
    bar
}

/// Shows a transfer on standard error.
#[derive(Debug)]
pub(crate) struct StandardError;

impl Observer for StandardError {
    fn notice(&self, text: &str) {
        eprint_line(&format!("ubsctl: {text}"));
    }

    fn begin(&self, label: String, end: u64) -> Arc<dyn Progress> {
        Arc::new(Bar(progress(label, end)))
    }
}

struct Bar(ProgressBar);

impl Progress for Bar {
    fn set_position(&self, position: u64) {
        self.0.set_position(position);
    }

    fn set_data_bytes(&self, bytes: u64) {
        self.0.set_message(size(bytes));
    }

    fn finish(&self) {
        self.0.finish_and_clear();
    }
}
