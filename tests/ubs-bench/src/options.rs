//! The command-line options that describe a load. They have fio's names where fio has an equivalent.

use crate::pattern::Rw;
use clap::Args;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The options that all engines share.
#[derive(Clone, Debug, Args)]
pub(crate) struct LoadOptions {
    /// Use this IO pattern
    #[arg(long, value_enum, default_value = "randread")]
    pub(crate) rw: Rw,
    /// Set the request size: a multiple of 4k, at most 128k
    #[arg(long, default_value = "4k", value_parser = parse_io_bytes)]
    pub(crate) bs: u32,
    /// Keep this many requests in flight, in total over all connections
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub(crate) iodepth: u32,
    /// Measure for this many seconds
    #[arg(long, default_value = "5", value_parser = parse_seconds)]
    pub(crate) runtime: f64,
    /// Run the load for this many seconds before the measurement starts
    #[arg(long, default_value = "0.5", value_parser = parse_seconds)]
    pub(crate) ramp_time: f64,
    /// Use only this many bytes at the start of the device
    #[arg(long, value_parser = parse_bytes)]
    pub(crate) size: Option<u64>,
    /// Use only this many offsets, spread evenly over the size
    #[arg(long, value_name = "COUNT", conflicts_with = "verify", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) working_set: Option<u64>,
    /// With a random pattern, use every offset once before any is repeated
    #[arg(long)]
    pub(crate) no_repeat: bool,
    /// Issue one request to every offset before the ramp time begins
    #[arg(long, conflicts_with = "once")]
    pub(crate) warm_up: bool,
    /// Issue as many requests as cover the size once, instead of running for a fixed time
    #[arg(long, conflicts_with_all = ["runtime", "ramp_time"])]
    pub(crate) once: bool,
    /// Issue this percentage of requests as reads, for randrw
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) rwmixread: u8,
    /// Flush after this many writes, and count the flush in the latency of the last one; 0 means never
    #[arg(long, default_value_t = 0)]
    pub(crate) fsync: u32,
    /// Seed the random offsets and data
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Write unique data and verify every read. The file records the writes for later runs. If it does not exist, the
    /// device must contain only zeroes
    #[arg(long, value_name = "FILE")]
    pub(crate) verify: Option<PathBuf>,
    /// Print a JSON document instead of a table
    #[arg(long)]
    pub(crate) json: bool,
    /// Run only on this CPU
    #[arg(long)]
    pub(crate) cpu: Option<usize>,
    /// Poll for completions for this many microseconds before sleeping
    #[arg(long, default_value_t = 0)]
    pub(crate) spin_us: u32,
    /// Also report the CPU time of this process; may be repeated
    #[arg(long)]
    pub(crate) peer_pid: Vec<u32>,
    /// Also report the device operations of the storaged that serves its metrics at this address; may be repeated
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub(crate) peer_metrics: Vec<SocketAddr>,
}

/// Parses a non-zero size in the syntax of `ubsctl`.
pub(crate) fn parse_bytes(text: &str) -> Result<u64, String> {
    match input::size::parse(text)? {
        0 => Err(format!("the size \"{text}\" must not be zero")),
        bytes => Ok(bytes),
    }
}

fn parse_io_bytes(text: &str) -> Result<u32, String> {
    let bytes = parse_bytes(text)?;
    u32::try_from(bytes)
        .ok()
        .filter(|bytes| bytes % 4096 == 0 && *bytes <= 128 * 1024)
        .ok_or_else(|| {
            format!(
                "{bytes} bytes: the request size must be a multiple of 4096, and at most 131072"
            )
        })
}

pub(crate) fn parse_seconds(text: &str) -> Result<f64, String> {
    text.trim_end_matches('s')
        .parse()
        .ok()
        .filter(|seconds: &f64| (0.0..=86_400.0).contains(seconds))
        .ok_or_else(|| format!("\"{text}\" is not a number of seconds from 0 to 86400"))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn sizes_are_parsed_as_in_ubsctl() {
        assert_eq!(parse_bytes("4k"), Ok(4096));
        assert_eq!(parse_bytes("1.5GiB"), Ok(3 << 29));
        assert_eq!(parse_bytes("2G"), Ok(2 << 30));
        for bad in ["", "k", "0", "-4k", "4x", "99999999999999G"] {
            assert!(parse_bytes(bad).is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn request_sizes_are_whole_blocks_up_to_the_maximum_transfer() {
        assert_eq!(parse_io_bytes("128k"), Ok(131_072));
        for bad in ["512", "6k", "132k", "1M"] {
            assert!(parse_io_bytes(bad).is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn seconds_are_finite_and_not_negative() {
        assert_eq!(parse_seconds("1.5"), Ok(1.5));
        assert_eq!(parse_seconds("2s"), Ok(2.0));
        for bad in ["-1", "nan", "inf", "soon", ""] {
            assert!(parse_seconds(bad).is_err(), "{bad:?} was accepted");
        }
    }
}
