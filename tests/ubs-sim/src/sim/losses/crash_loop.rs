//! Simulates failed storage servers in a crash loop. After each start the server reports its stores as online and
//! crashes before it serves a request, so no single outage lasts as long as `--replace-after`. The metad leader must
//! still replace the stores.

use super::SECOND_NS;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::task::{LossTask, Party, Task};
use control_api::{Report, ReportContents, Reporter, StoreHealth, StoreReport};
use control_leader::{Connection, Program};
use reactor::sim::Prng;
use shardmap::level::Level;
use std::rc::Rc;
use uuid::Uuid;

/// With a shorter interval the leader would hardly ever find the server silent.
const INTERVAL_S_MIN: u64 = 30;

pub(super) fn draw_interval_s(prng: &mut Prng, replace_after_s: u64) -> Option<u64> {
    let interval_s = replace_after_s * 3 / 4;
    (prng.chance(2, 3) && interval_s >= INTERVAL_S_MIN).then_some(interval_s)
}

impl Sim {
    pub(super) fn flap_later(&mut self, server: usize) {
        if let Some(seconds) = self.losses().flap_every_s {
            self.schedule(seconds * SECOND_NS, Task::Loss(LossTask::Flap(server)));
        }
    }

    pub(super) fn flap(&mut self, index: usize) {
        self.flap_later(index);
        if self.losses().flap_every_s.is_none() || !self.reaches_metad(Party::Server(index)) {
            return;
        }
        self.log(format_args!("server {index}: reports, and crashes again"));
        self.rare.note(Rare::LostServerFlapped);
        let now_ns = self.world.now_ns();
        let server = &mut self.servers[index];
        server.down_since_ns = Some(now_ns);
        let stores = server.disks.iter().map(|disk| StoreReport {
            store: disk.store.expect("it was registered"),
            health: StoreHealth::Online,
            size_bytes: disk.capacity_bytes,
            ..StoreReport::default()
        });
        let report = Report {
            from: Reporter::Server(server.id.expect("it was registered")),
            history: control_api::SeenHistory::default(),
            run: Uuid::from_u128(now_ns.into()),
            client: None,
            boot_id: Uuid::nil(),
            unix_ms: 0,
            version: 1,
            contents: Some(ReportContents {
                stores: stores.collect(),
                ..ReportContents::default()
            }),
        };
        let program = &Rc::new(Program::new("storaged/sim".into(), Level::NEWEST.0));
        let connection = Connection {
            id: u64::MAX,
            program,
        };
        let taken = self.with_leader(|leader, state, time| {
            let taken = leader.on_report(state, time.now, connection, report);
            leader.on_disconnect(connection.id);
            taken
        });
        if let Err(refusal) = taken {
            self.fail(format!("server {index}: its report is refused: {refusal}"));
        }
    }
}
