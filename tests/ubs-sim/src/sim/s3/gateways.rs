//! Runs the real [`Gateway`] for each storaged, and connects it to the server's control thread and reactors.

use super::bucket_client;
use super::executor::TaskGuard;
use crate::plan::CLUSTER;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::metad::VOLUME;
use crate::sim::task::BucketUser;
use backup::instant_restore::{Restorer, Statuses};
use backup::s3_replica::{Gateway, GatewayAnswer, GatewayRequest, slice_reports};
use control_api::S3SliceReport;
use shardmap::units::Nsid;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use storaged_core::Event;
use storaged_core::offload::{
    BackupData, BackupQuery, BackupRead, BackupReadFault, BucketAction, BucketTask,
};
use storaged_shell::ReactorRequest;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

#[derive(Debug, Default)]
pub(super) struct Gateways {
    /// The gateway of each server whose current process has used the bucket.
    running: BTreeMap<usize, (UnboundedSender<GatewayRequest>, TaskGuard)>,
    /// The number of commands for the main volume that a store could not answer from its disk.
    pub(super) main_volume_reads: u64,
    /// The number of probes, each of which is one GET.
    pub(super) probes: u64,
}

impl Sim {
    fn send_to_gateway(&mut self, server: usize, request: GatewayRequest) {
        if !self.s3().gateways.running.contains_key(&server) {
            self.start_gateway(server);
        }
        let (requests, _) = &self.s3().gateways.running[&server];
        requests.send(request).expect("the gateway is running");
    }

    fn start_gateway(&mut self, server: usize) {
        let boot_id = self.servers[server].boot_id;
        let s3 = self.s3_mut();
        let handle = s3.executor.handle();
        let client = s3.bucket.client(BucketUser::Server(server));
        let (sender, requests) = unbounded_channel();
        let task = s3.executor.spawn(async move {
            let (name, clock) = (format!("s{server}"), handle.clock.clone());
            let restorer = Restorer::new(name, client, clock, Statuses::default());
            let gateway = Gateway::new(&restorer, CLUSTER, Arc::default());
            let answer = async |answer| {
                handle.send(move |sim| sim.on_gateway_answer(server, boot_id, answer));
            };
            gateway.serve(requests, answer).await;
        });
        s3.gateways.running.insert(server, (sender, task));
    }

    /// Ends the gateway of a server whose process has ended.
    pub(crate) fn stop_gateway(&mut self, server: usize) {
        if let Some(s3) = &mut self.s3 {
            s3.gateways.running.remove(&server);
        }
    }

    pub(crate) fn start_bucket_task(&mut self, server: usize, task: BucketTask) {
        let (nsid, action) = (task.nsid, &task.action);
        self.log(format_args!("server {server}: {nsid}: {action:?}"));
        self.s3_mut().gateways.probes += u64::from(matches!(action, BucketAction::OpenJob(_)));
        // The task may remove pins, so the oracle must know by now which backups the slice needs.
        self.note_offloaded_slices();
        self.send_to_gateway(server, GatewayRequest::Task(task));
    }

    pub(crate) fn on_offload_ended(
        &mut self,
        server: usize,
        nsid: Nsid,
        result: &Result<(), String>,
    ) {
        self.log(format_args!(
            "server {server}: {nsid} is offloaded: {result:?}"
        ));
        self.rare.note(match result {
            Ok(()) => Rare::Offloaded,
            Err(_) => Rare::OffloadRefused,
        });
    }

    pub(crate) fn start_backup_read(&mut self, server: usize, read: BackupRead) {
        let (nsid, query) = (read.slice.nsid, read.query);
        self.log(format_args!("server {server}: {nsid} needs {query:?}"));
        let is_main = read.slice.volume == VOLUME && matches!(query, BackupQuery::Blocks { .. });
        self.s3_mut().gateways.main_volume_reads += u64::from(is_main);
        let control = self.servers[server].control.as_ref();
        // Without a bucket, storaged lets the command time out too.
        if let Some(bucket) = control.and_then(|control| control.bucket_of(nsid)) {
            let bucket = bucket.to_owned();
            self.send_to_gateway(server, GatewayRequest::Read { bucket, read });
        }
    }

    fn on_gateway_answer(&mut self, server: usize, boot_id: u32, answer: GatewayAnswer) {
        if self.servers[server].boot_id != boot_id || !self.servers[server].is_up() {
            return;
        }
        match answer {
            GatewayAnswer::Server(nsid, event) => {
                self.log(format_args!("server {server}: {nsid}: {event:?}"));
                self.step_server(server, Event::Bucket(nsid, event));
            }
            GatewayAnswer::Read(answer) => {
                self.rare.note(match &answer.result {
                    Ok(BackupData::Blocks(_)) => Rare::ReadFromBucket,
                    Ok(BackupData::Changes { .. }) => Rare::ChangesFromBucket,
                    Err(BackupReadFault::Unavailable) => Rare::BucketReadRepeated,
                    Err(BackupReadFault::Damaged) => Rare::BucketReadDamaged,
                });
                self.send_to_reactors(server, ReactorRequest::BackupRead(answer));
            }
        }
    }

    /// Returns since when a server has been unable to reach the bucket.
    pub(crate) fn without_bucket_since_ns(&self, server: usize) -> Option<u64> {
        self.s3
            .as_ref()?
            .bucket
            .cut_off_since_ns(BucketUser::Server(server))
    }

    /// Returns the names of a server's bucket files.
    pub(crate) fn bucket_files(&self) -> BTreeSet<String> {
        self.s3.iter().map(|_| bucket_client::NAME.into()).collect()
    }

    /// Returns the part of a store's report that describes its S3 slices.
    pub(crate) fn s3_slice_reports(&self, server: usize, disk: usize) -> Vec<S3SliceReport> {
        let server = &self.servers[server];
        let (Some(control), Some(app)) = (&server.control, server.app_of(disk)) else {
            return Vec::new();
        };
        let usage = app.borrow().slices().s3_usage(disk);
        slice_reports(control.s3_slices(disk), &usage, 0)
    }
}
