//! Sends a daemon's health reports and heartbeats to metad's leader.

use super::MetadClient;
use crate::{Answer, Question, Report, ReportContents, Reporter, SeenHistory};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use uuid::Uuid;

/// Changes within this time are sent in one report.
const COALESCE: Duration = Duration::from_millis(100);

/// Keeps sending a daemon's latest report to the leader, until it is dropped.
#[derive(Debug)]
pub struct ReportHandle {
    shared: Rc<Shared>,
    task: JoinHandle<()>,
}

#[derive(Debug)]
struct Shared {
    contents: RefCell<ReportContents>,
    version: Cell<u64>,
    history: Cell<SeenHistory>,
    changed: Notify,
}

impl ReportHandle {
    /// Replaces the report's contents. They are sent after a short delay, together with any further changes.
    pub fn update(&self, contents: ReportContents) {
        if *self.shared.contents.borrow() == contents {
            return;
        }
        *self.shared.contents.borrow_mut() = contents;
        self.shared.version.set(self.shared.version.get() + 1);
        self.shared.changed.notify_one();
    }

    /// Sets what the following reports and heartbeats say about metad's history. The contents must not be older.
    pub fn set_history(&self, history: SeenHistory) {
        if self.shared.history.replace(history) != history {
            self.shared.changed.notify_one();
        }
    }

    /// Changes part of the report's contents.
    pub fn change(&self, edit: impl FnOnce(&mut ReportContents)) {
        let mut contents = self.shared.contents.borrow().clone();
        edit(&mut contents);
        self.update(contents);
    }
}

impl Drop for ReportHandle {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl MetadClient {
    /// Starts reporting as a server or host. Sends heartbeats, and the full contents whenever they change or the leader
    /// does not have them.
    pub fn reporter(&self, from: Reporter) -> ReportHandle {
        let shared = Rc::new(Shared {
            contents: RefCell::default(),
            version: Cell::new(1),
            history: Cell::default(),
            changed: Notify::new(),
        });
        let task = tokio::task::spawn_local(run(self.clone(), from, Rc::clone(&shared)));
        ReportHandle { shared, task }
    }
}

async fn run(client: MetadClient, from: Reporter, shared: Rc<Shared>) {
    let run = Uuid::new_v4();
    let heartbeat = Duration::from_millis(client.0.config.heartbeat_ms);
    let mut known_version = 0;
    loop {
        let version = shared.version.get();
        let contents = (version != known_version).then(|| shared.contents.borrow().clone());
        let sent_contents = contents.is_some();
        let relinked = client.0.relinked.notified();
        let question = Question::Report(Report {
            from,
            run,
            client: Some(client.0.id),
            version,
            contents,
            history: shared.history.get(),
            boot_id: crate::machine::boot_id(),
            unix_ms: crate::wall_clock::unix_ms(),
        });
        match client.ask(&question).await {
            Ok(Answer::Reported(true)) => known_version = version,
            Ok(Answer::Reported(false)) if !sent_contents => {
                known_version = 0;
                continue;
            }
            Ok(other) => tracing::warn!(?other, "metad did not accept a report"),
            Err(error) => tracing::warn!(%error, "metad did not accept a report"),
        }
        let woken = tokio::time::timeout(heartbeat, async {
            tokio::select! {
                () = shared.changed.notified() => tokio::time::sleep(COALESCE).await,
                () = relinked => {}
            }
        })
        .await;
        if woken.is_err() {
            tracing::trace!("heartbeat");
        }
    }
}
