//! The progress bar of commands that read or write a whole snapshot.

use indicatif::{ProgressBar, ProgressStyle};

/// Creates a progress bar over the blocks of a volume. It is drawn on standard error, if that is a terminal.
pub(crate) fn progress(name: String, size_blocks: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{prefix}  [{bar:30}] {percent:>3} %  {msg}");
    let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = ProgressBar::new(size_blocks);
    bar.set_style(style.progress_chars("=> "));
    bar.set_prefix(name);
    bar
}
