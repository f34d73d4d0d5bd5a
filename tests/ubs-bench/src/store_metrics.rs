//! Reads the store metrics of storage servers, to count the device operations that a load causes.

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: u64 = 16 << 20;

/// The work of a set of stores during some period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoreWork {
    /// The bytes that clients wrote.
    pub(crate) write_bytes: u64,
    pub(crate) first_writes: u64,
    pub(crate) marks: u64,
    pub(crate) journal_commits: u64,
    pub(crate) device_reads: u64,
    pub(crate) device_writes: u64,
    pub(crate) device_write_bytes: u64,
    /// Flushes and durable writes, because both wait until the device has made data durable.
    pub(crate) device_flushes: u64,
}

impl StoreWork {
    /// Returns the number of 4 KiB blocks that were written to the devices.
    pub(crate) const fn device_blocks(&self) -> u64 {
        self.device_write_bytes / 4096
    }
}

/// The metrics of a set of stores, summed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoreMetrics {
    /// The work since the stores were opened.
    work: StoreWork,
    pub(crate) free_bytes: u64,
}

impl StoreMetrics {
    /// Reads the metrics of all stores of these servers. This call blocks.
    pub(crate) fn scrape(servers: &[SocketAddr]) -> Result<Self> {
        let mut sum = Self::default();
        for server in servers {
            get(*server)
                .and_then(|text| sum.add(&text))
                .with_context(|| format!("cannot read the metrics at {server}"))?;
        }
        Ok(sum)
    }

    /// Returns the bytes that clients have written to a server. That is zero while its stores are still opening.
    pub(crate) fn scrape_write_bytes(server: SocketAddr) -> Result<u64> {
        let text = get(server).with_context(|| format!("cannot read the metrics at {server}"))?;
        if !text.contains("ubs_store_events_total{") {
            return Ok(0);
        }
        sum(&text, "ubs_store_events_total", "write_bytes")
    }

    /// Returns the work since an earlier reading.
    pub(crate) fn since(&self, earlier: &Self) -> StoreWork {
        let added = |of: fn(&StoreWork) -> u64| of(&self.work).saturating_sub(of(&earlier.work));
        StoreWork {
            write_bytes: added(|work| work.write_bytes),
            first_writes: added(|work| work.first_writes),
            marks: added(|work| work.marks),
            journal_commits: added(|work| work.journal_commits),
            device_reads: added(|work| work.device_reads),
            device_writes: added(|work| work.device_writes),
            device_write_bytes: added(|work| work.device_write_bytes),
            device_flushes: added(|work| work.device_flushes),
        }
    }

    /// Adds the metrics of one server.
    fn add(&mut self, text: &str) -> Result<()> {
        let events = |kind| sum(text, "ubs_store_events_total", kind);
        let work = &mut self.work;
        work.write_bytes += events("write_bytes")?;
        work.first_writes += events("first_writes")?;
        work.marks += events("marks")?;
        work.journal_commits += events("journal_commits")?;
        work.device_reads += events("device_reads")?;
        work.device_writes += events("device_writes")?;
        work.device_write_bytes += events("device_write_bytes")?;
        work.device_flushes += events("device_flushes")? + events("device_durable_writes")?;
        self.free_bytes += sum(text, "ubs_store_bytes", "free")?;
        Ok(())
    }
}

/// Returns the sum of a metric over all stores. A metric that no store has is an error, not zero.
fn sum(text: &str, name: &str, kind: &str) -> Result<u64> {
    let (start, label) = (format!("{name}{{"), format!("kind=\"{kind}\""));
    let mut total = None;
    for line in text.lines() {
        if line.starts_with(&start) && line.contains(&label) {
            let value = line.rsplit(' ').next().unwrap_or_default();
            let value: u64 = value.parse().with_context(|| line.to_owned())?;
            *total.get_or_insert(0) += value;
        }
    }
    total.with_context(|| format!("there is no metric {start}{label}}}"))
}

fn get(server: SocketAddr) -> Result<String> {
    let mut stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    // With HTTP/1.0, the response is not chunked and the server closes the connection after it.
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let mut text = String::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_string(&mut text)?;
    let status = text.lines().next().unwrap_or_default();
    ensure!(status.contains(" 200 "), "the response is \"{status}\"");
    Ok(text)
}

#[cfg(test)]
mod test {
    use super::*;

    const TEXT: &str = "# TYPE ubs_store_events counter\n\
        ubs_store_events_total{store=\"/a b\",kind=\"writes\"} 3\n\
        ubs_store_events_total{store=\"/a b\",kind=\"device_writes\"} 50\n\
        ubs_target_events_total{kind=\"writes\"} 700\n\
        ubs_store_events_total{store=\"/c\",kind=\"writes\"} 4\n";

    #[test]
    fn a_metric_is_summed_over_the_stores() {
        assert_eq!(sum(TEXT, "ubs_store_events_total", "writes").unwrap(), 7);
    }

    #[test]
    fn a_missing_metric_is_an_error() {
        let error = StoreMetrics::default().add(TEXT).unwrap_err();
        assert!(error.to_string().contains("write_bytes"), "{error}");
    }
}
