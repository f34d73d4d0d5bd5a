//! Setup that the tests of this crate share.

use crate::LeaderView;
use crate::health_reports::HealthReports;
use control_api::{Report, ReportContents, Reporter, StoreReport};
use control_state::fixtures::{TestCluster, VOL};
use control_state::{Command, State, VolumeChange};
use shardmap::units::{Moment, ServerId};
use uuid::Uuid;

pub(crate) fn view<'a>(state: &'a State, health: &'a HealthReports, now_ms: u64) -> LeaderView<'a> {
    let now = Moment(0).plus_ms(now_ms);
    LeaderView { state, health, now }
}

/// Builds the first report of a daemon.
pub(crate) const fn first_report(from: Reporter, contents: ReportContents) -> Report {
    Report {
        from,
        run: Uuid::nil(),
        client: None,
        version: 1,
        contents: Some(contents),
    }
}

pub(crate) fn server_report(server: u32, stores: Vec<StoreReport>) -> Report {
    let contents = ReportContents {
        stores,
        ..ReportContents::default()
    };
    first_report(Reporter::Server(ServerId(server)), contents)
}

/// Builds three servers, and a volume that stays in the trash for one second.
pub(crate) fn with_volume_in_trash() -> TestCluster {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let change = VolumeChange::Trash {
        with_snapshots: true,
        keep_s: 1,
    };
    let volume = VOL;
    it.run(Command::ChangeVolume { volume, change });
    it
}
