//! Starts moves of replicas between stores and waits for them, for `server drain`, `store evacuate`, `rebalance` and
//! `volume set`.

mod show;

use crate::context::Context;
use crate::failure::Failure;
use crate::find::named;
use crate::output::{count_of, done};
use crate::standing::{self, Subject};
use clap::Args;
use control_api::{Liveness, MoveStage, MoveView, StoreView};
use control_state::{NewSpaceLimits, Standing};
use shardmap::units::StoreId;
use show::{Progress, print};
use std::collections::BTreeSet;
use std::time::Duration;

/// The polling interval of `--wait` and `--watch`.
const LOOK: Duration = Duration::from_secs(1);

/// Stores are uneven if their used or provisioned space differs by more than this, in percent of their size.
const UNEVEN_PERCENT: u64 = 10;

/// The options of the commands that move replicas.
#[derive(Args)]
pub(crate) struct HowToMove {
    /// Show what would move and what cannot be placed, without changing anything.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Start even if some replicas cannot be placed. Those stay as they are.
    #[arg(long)]
    pub(crate) partly: bool,
    /// Wait until the moves are complete.
    #[arg(long, conflicts_with = "dry_run")]
    pub(crate) wait: bool,
}

impl HowToMove {
    /// Decides whether the moves may start. If not, prints the plan, and fails if some replicas cannot be placed and
    /// `--partly` was not given.
    pub(crate) fn begins(&self, context: &Context, planned: &[MoveView]) -> Result<bool, Failure> {
        let stuck = planned.iter().filter(|m| m.stage == MoveStage::Stuck);
        let stuck = stuck.count();
        if !self.dry_run && (stuck == 0 || self.partly) {
            return Ok(true);
        }
        print(context, planned);
        if stuck == 0 || self.partly {
            return Ok(false);
        }
        Err(Failure::Unsafe(format!(
            "there is no place elsewhere for {stuck} of {} of volumes; nothing was changed. Make room, or say --partly \
             to move the others",
            count_of(planned.len(), "part")
        )))
    }
}

/// The arguments of `moves`.
#[derive(Args)]
pub(crate) struct Look {
    /// Follow the moves until they are complete, for at most --timeout. Exits with code 3 if a replica cannot be
    /// placed.
    #[arg(long)]
    watch: bool,
}

pub(crate) async fn ls(context: &Context, how: &Look) -> Result<(), Failure> {
    if how.watch {
        wait(context, |_| true, true).await?;
    }
    show::ls(context).await
}

/// The arguments of `rebalance`.
#[derive(Args)]
pub(crate) struct HowToRebalance {
    /// Show what would move, without changing anything.
    #[arg(long, conflicts_with_all = ["stop", "wait"])]
    dry_run: bool,
    /// Stop the rebalance. Moves that have already started continue.
    #[arg(long, conflicts_with = "wait")]
    stop: bool,
    /// Wait until the rebalance has finished.
    #[arg(long)]
    wait: bool,
}

/// Moves volumes until the stores have used and provisioned about the same share of their size.
pub(crate) async fn rebalance(context: &Context, how: &HowToRebalance) -> Result<(), Failure> {
    let client = &context.client;
    if how.dry_run {
        print(context, &client.moves(BTreeSet::new(), true).await?);
        return Ok(());
    }
    let limits = NewSpaceLimits {
        even_out: Some(!how.stop),
        ..NewSpaceLimits::default()
    };
    client.set_space_limits(limits).await?;
    if how.stop {
        done(context.format, "no more volumes begin to move");
    } else if how.wait {
        let even = async {
            let mut progress = Progress::default();
            while client.cluster().await?.space.even_out {
                progress.tell(context, &client.moves(BTreeSet::new(), false).await?);
                tokio::time::sleep(LOOK).await;
            }
            Ok::<(), Failure>(())
        };
        in_time(context, even).await?;
        done(
            context.format,
            &how_even(&client.stores(named("")).await?.list),
        );
    } else {
        done(
            context.format,
            "volumes move until stores are filled evenly; `ubsctl moves` says how far they are",
        );
    }
    Ok(())
}

/// Describes how evenly the stores are filled after a rebalance has finished.
fn how_even(stores: &[StoreView]) -> String {
    let used = |s: &StoreView| Some(s.report.as_ref()?.used_bytes);
    let uneven = extremes(stores, "used", used)
        .or_else(|| extremes(stores, "promised", |s| Some(s.promised_bytes)));
    match uneven {
        Some(extremes) => format!(
            "nothing more can move: {extremes}; the remaining replicas are too large, have no other place, or are clones or have clones"
        ),
        None => "stores are filled evenly".to_owned(),
    }
}

/// Describes the fullest and the emptiest active store by one measure, if they are uneven.
fn extremes(
    stores: &[StoreView],
    verb: &str,
    bytes: impl Fn(&StoreView) -> Option<u64>,
) -> Option<String> {
    let active = stores
        .iter()
        .filter(|s| s.standing == Standing::Active && s.liveness == Liveness::Online);
    let shares: Vec<(u64, &StoreView)> = active
        .filter_map(|s| Some((bytes(s)?.saturating_mul(100) / s.size_bytes.max(1), s)))
        .collect();
    let least = shares.iter().min_by_key(|(share, _)| share)?;
    let most = shares.iter().max_by_key(|(share, _)| share)?;
    let told = |(share, s): &(u64, &StoreView)| {
        format!(
            "{} on {} has {verb} {share} % of its size",
            s.id, s.server_name
        )
    };
    (most.0 > least.0 + UNEVEN_PERCENT).then(|| format!("{}, and {}", told(most), told(least)))
}

/// Drains these servers or stores. Refuses if a replica cannot be placed elsewhere, unless `--partly` was given.
pub(crate) async fn drain(
    context: &Context,
    emptied: &[Subject],
    how: &HowToMove,
) -> Result<(), Failure> {
    let all = context.client.stores(named("")).await?.list;
    let is_emptied = |store: &&StoreView| {
        emptied.iter().any(|one| match one {
            Subject::Server(server, _) => *server == store.server,
            Subject::Store(id) => *id == store.id,
        })
    };
    let stores: BTreeSet<StoreId> = all.iter().filter(is_emptied).map(|s| s.id).collect();
    let planned = context.client.moves(stores.clone(), false).await?;
    let ours = |m: &MoveView| stores.contains(&m.from);
    let planned: Vec<MoveView> = planned.into_iter().filter(ours).collect();
    if !how.begins(context, &planned)? {
        return Ok(());
    }
    standing::set(context, emptied, Standing::Draining).await?;
    if how.wait {
        wait(context, ours, how.partly).await?;
        for one in emptied {
            done(context.format, &format!("{} is empty", one.name()));
        }
    }
    Ok(())
}

/// Waits until the moves that `is_ours` selects are complete, or until the timeout. With `partly`, it fails as soon as
/// only stuck moves remain.
pub(crate) async fn wait(
    context: &Context,
    is_ours: impl Fn(&MoveView) -> bool,
    partly: bool,
) -> Result<(), Failure> {
    let follow = async {
        let mut progress = Progress::default();
        loop {
            let mut ours = context.client.moves(BTreeSet::new(), false).await?;
            ours.retain(&is_ours);
            if ours.iter().all(|m| partly && m.stage == MoveStage::Stuck) {
                return Ok::<usize, Failure>(ours.len());
            }
            progress.tell(context, &ours);
            tokio::time::sleep(LOOK).await;
        }
    };
    match in_time(context, follow).await? {
        0 => Ok(()),
        stuck => Err(Failure::Unsafe(format!(
            "there is no place elsewhere for {} of volumes; `ubsctl moves` says what stays",
            count_of(stuck, "part")
        ))),
    }
}

/// Runs `work` until the timeout or Ctrl-C. In either case the moves continue in the background.
async fn in_time<T>(
    context: &Context,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let in_time = tokio::time::timeout(context.timeout, work);
    match context.interrupts.during(in_time).await {
        Some(Ok(done)) => done,
        Some(Err(_)) | None => Err(Failure::StillGoing(
            "it is not over yet: `ubsctl moves` says how far volumes are, and `ubsctl resilver ls` what is brought up to \
             date first"
                .into(),
        )),
    }
}
