//! Fixtures for the tests that need a cluster or an S3 server. A fixture panics if it cannot do its job.
//!
//! | The test needs | Fixture |
//! |---|---|
//! | metad in the test's process | [`metad::Metad`], or [`members::Cluster`] for several members |
//! | daemons that follow metad, but store no data | [`mock`] |
//! | the processes of one daemon | [`storaged::Storaged`], [`metad_processes::Cluster`] |
//! | a cluster of `ubsctl dev up` | [`dev::DevCluster`] |
//! | all daemons, on data that outlives them | [`programs::Programs`] |
//! | all daemons, configured as on Kubernetes | [`pods::PodCluster`] |
//! | a bucket, or faulty S3 responses | [`s3::Server`] |
//!
//! [`program`] builds the programs before a test starts one.
//!
//! An `async fn` is compiled in every crate that awaits it. Functions that several test programs use therefore return
//! boxed futures, so that they are compiled here only.

pub mod dev;
mod loop_device;
mod loopback;
pub mod members;
pub mod metad;
pub mod metad_processes;
pub mod mock;
pub mod pods;
mod process;
mod program_build;
pub mod programs;
pub mod s3;
pub mod storaged;
mod wait;

pub use loop_device::LoopDevice;
pub use loopback::{free_address, http_get, listen, reserve_ip};
pub use process::{Process, temp_dir};
pub use program_build::program;
pub use wait::{TIMEOUT, block_on, run, run_in_dir, until, until_async};

// Only for their features (workspace-features/Cargo.toml).
use {hyper_util as _, tower as _};
