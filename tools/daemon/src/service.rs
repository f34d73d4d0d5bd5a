//! Integration with systemd: logging, readiness notification and signals.

use std::path::PathBuf;
use tokio::signal::unix::{SignalKind, signal};
use tracing::{Level, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

/// Logs to standard error, one line per event and without colours. Timestamps are omitted under systemd, which adds its
/// own.
pub fn init_logging(filter: &str) -> Result<(), String> {
    let filter = log_filter(filter)?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(false);
    if std::env::var_os("JOURNAL_STREAM").is_some() {
        without_sdk_traces(builder.without_time().finish()).init();
    } else {
        without_sdk_traces(builder.finish()).init();
    }
    Ok(())
}

/// Filters out the AWS SDK's trace events, which log whole requests and responses and therefore volume data.
fn without_sdk_traces(subscriber: impl Subscriber) -> impl Subscriber {
    subscriber.with(filter_fn(|event| {
        *event.level() != Level::TRACE || !event.target().starts_with("aws_")
    }))
}

pub(crate) fn log_filter(text: &str) -> Result<EnvFilter, String> {
    EnvFilter::try_new(text)
        .map_err(|error| format!("the log filter \"{text}\" is not valid: {error}"))
}

/// Makes a panic in any thread abort the process, because a daemon must not keep running after it has lost a thread or
/// a task. Release builds abort anyway; test builds would unwind.
pub fn abort_on_panic() {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        previous_hook(info);
        std::process::abort();
    }));
}

/// Returns the service manager's notification socket, if it is a path in the file system.
pub fn notify_socket() -> Option<PathBuf> {
    let socket = PathBuf::from(std::env::var_os("NOTIFY_SOCKET")?);
    socket.is_absolute().then_some(socket)
}

/// Tells systemd that the daemon is ready. Without systemd this does nothing.
pub fn notify_ready(status: &str) {
    notify(&[
        sd_notify::NotifyState::Ready,
        sd_notify::NotifyState::Status(status),
    ]);
}

/// Tells systemd what the daemon is doing.
pub fn notify_status(status: &str) {
    notify(&[sd_notify::NotifyState::Status(status)]);
}

/// Tells systemd that the daemon is shutting down.
pub fn notify_stopping() {
    notify(&[sd_notify::NotifyState::Stopping]);
}

fn notify(states: &[sd_notify::NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}

/// Resolves at the first SIGTERM or SIGINT.
pub async fn stop_requested() -> std::io::Result<&'static str> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        _ = terminate.recv() => Ok("SIGTERM"),
        _ = interrupt.recv() => Ok("SIGINT"),
    }
}

#[cfg(test)]
mod test {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    const ABORTED: i32 = 6; // SIGABRT

    /// The test runs itself in a child process with this variable set.
    const PANICS: &str = "UBS_TEST_DAEMON_PANICS";

    #[test]
    fn the_trace_level_leaves_out_the_aws_sdk() {
        use tracing::{Level, enabled};
        for (filter, shows_traces) in [("trace", true), ("debug", false)] {
            let builder = tracing_subscriber::fmt().with_env_filter(filter);
            let subscriber = super::without_sdk_traces(builder.finish());
            tracing::subscriber::with_default(subscriber, || {
                assert!(!enabled!(target: "aws_smithy_runtime::client", Level::TRACE));
                assert!(enabled!(target: "aws_smithy_runtime::client", Level::DEBUG));
                assert_eq!(enabled!(target: "storaged", Level::TRACE), shows_traces);
            });
        }
    }

    #[test]
    fn a_thread_that_panics_takes_the_process_with_it() {
        if std::env::var_os(PANICS).is_some() {
            super::abort_on_panic();
            let lost = std::thread::spawn(|| panic!("this thread is lost")).join();
            assert!(lost.is_err(), "the process lives on");
            return;
        }
        let this = std::env::current_exe().expect("a test has a path");
        let name = "service::test::a_thread_that_panics_takes_the_process_with_it";
        let mut again = Command::new(this);
        again
            .args(["--exact", name, "--nocapture"])
            .env(PANICS, "1");
        let ended = again.output().expect("a test can be run");
        assert_eq!(ended.status.signal(), Some(ABORTED));
        let said = String::from_utf8_lossy(&ended.stderr);
        assert!(said.contains("this thread is lost"), "{said}");
    }
}
