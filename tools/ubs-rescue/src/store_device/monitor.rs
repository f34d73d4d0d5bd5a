//! The operator's interface to a running store device: its metrics, and the signals that turn its faults on and off.

use crate::failure::Failure;
use crate::output::{eprint, warn};
use crate::threads::{catch, new_runtime, spawn};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use rescue::store_device::{Kind, Outcome};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::signal::unix::SignalKind;

type Label = (&'static str, &'static str);

pub(super) struct Monitor {
    faults_on: AtomicBool,
    latencies: Family<[Label; 1], Histogram, fn() -> Histogram>,
    errors: Family<[Label; 2], Counter>,
}

impl Monitor {
    pub(super) fn new(faults_on: bool) -> Self {
        // The buckets end at 16 µs, 32 µs and so on, up to 17 s.
        let new_histogram: fn() -> Histogram =
            || Histogram::new(exponential_buckets(16e-6, 2.0, 21));
        let monitor = Self {
            faults_on: AtomicBool::new(faults_on),
            latencies: Family::new_with_constructor(new_histogram),
            errors: Family::default(),
        };
        // Prometheus misses the first increase of a series that did not exist before.
        for kind in Kind::ALL.map(|kind| ("kind", kind.name())) {
            drop(monitor.latencies.get_or_create(&[kind]));
            for cause in ["disk", "injected"] {
                drop(monitor.errors.get_or_create(&[kind, ("cause", cause)]));
            }
        }
        monitor
    }

    pub(super) fn faults_on(&self) -> bool {
        self.faults_on.load(Ordering::Relaxed)
    }

    pub(super) fn record(&self, kind: Kind, outcome: Outcome, latency: Duration) {
        let kind = ("kind", kind.name());
        let cause = match outcome {
            Outcome::Done(_) => {
                return self
                    .latencies
                    .get_or_create(&[kind])
                    .observe(latency.as_secs_f64());
            }
            Outcome::DiskError(_) | Outcome::Short => "disk",
            Outcome::Injected => "injected",
        };
        self.errors.get_or_create(&[kind, ("cause", cause)]).inc();
    }

    fn registry(&self) -> Registry {
        let mut registry = Registry::with_prefix("ubs_store_device");
        let help = "Latency of successful requests, including injected delays";
        registry.register("latency_seconds", help, self.latencies.clone());
        registry.register(
            "errors",
            "Failed requests, by kind and cause",
            self.errors.clone(),
        );
        registry
    }

    /// Starts the thread that handles the signals and serves the metrics. It runs until the process exits.
    pub(super) fn start(self: &Arc<Self>, listen: Option<SocketAddr>) -> Result<(), Failure> {
        let runtime = new_runtime()?;
        for (kind, on) in [
            (SignalKind::user_defined1(), true),
            (SignalKind::user_defined2(), false),
        ] {
            let (mut signal, monitor) = (catch(&runtime, kind)?, Arc::clone(self));
            runtime.spawn(async move {
                while signal.recv().await.is_some() {
                    monitor.faults_on.store(on, Ordering::Relaxed);
                    eprint(&format!(
                        "ubs-rescue: faults are {}\n",
                        if on { "on" } else { "off" }
                    ));
                }
            });
        }
        let (monitor, (sender, started)) = (Arc::clone(self), std::sync::mpsc::channel());
        let serve = async move || {
            let mut server = std::pin::pin!(monitor.serve_metrics(listen));
            // The server binds its socket when it is first polled, and fails only then.
            let failure = futures::future::poll_immediate(&mut server).await;
            let is_running = failure.is_none();
            sender.send(failure).expect("the caller waits");
            if is_running {
                warn(&server.await.to_string());
            }
        };
        spawn("monitor", move || runtime.block_on(serve()))?;
        started
            .recv()
            .expect("the thread reports its start")
            .map_or(Ok(()), Err)
    }

    /// Returns only if the metrics cannot be served.
    async fn serve_metrics(&self, listen: Option<SocketAddr>) -> Failure {
        if let Some(address) = listen
            && let Err(error) = daemon::metrics::serve(address, || async { self.registry() }).await
        {
            return Failure::Error(format!(
                "cannot listen on {address}: {error}; change --metrics-listen"
            ));
        }
        std::future::pending().await
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn successes_are_timed_and_failures_are_counted_by_cause() {
        let monitor = Monitor::new(true);
        let latency = Duration::from_micros(100);
        for outcome in [
            Outcome::Done(4096),
            Outcome::Injected,
            Outcome::Short,
            Outcome::DiskError(5),
        ] {
            monitor.record(Kind::Write, outcome, latency);
        }
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &monitor.registry()).unwrap();
        for line in [
            r#"ubs_store_device_latency_seconds_count{kind="writes"} 1"#,
            r#"ubs_store_device_latency_seconds_count{kind="reads"} 0"#,
            r#"ubs_store_device_errors_total{kind="writes",cause="disk"} 2"#,
            r#"ubs_store_device_errors_total{kind="writes",cause="injected"} 1"#,
        ] {
            assert!(
                text.lines().any(|found| found == line),
                "{line} is not in {text}"
            );
        }
    }

    #[test]
    fn an_address_that_is_in_use_fails_the_start() {
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let failure = Arc::new(Monitor::new(true))
            .start(taken.local_addr().ok())
            .unwrap_err();
        assert!(
            failure.to_string().contains("--metrics-listen"),
            "{failure}"
        );
    }
}
