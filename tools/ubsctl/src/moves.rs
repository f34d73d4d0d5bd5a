//! Starts moves of replicas between stores and waits for them, for `server drain`, `store evacuate`, `rebalance` and
//! `volume set`.

mod drain;
mod moved_volumes;
mod show;

pub(crate) use drain::drain;
pub(crate) use moved_volumes::MovedVolumes;

use crate::context::Context;
use crate::output::note_changed;
use crate::output::{count_of, print_success};
use clap::Args;
use control_api::{Liveness, MoveStage, MoveView, StoreView};
use control_state::{AdminState, EventRecord, NewSpaceLimits, Subject};
use operations::Failure;
use operations::lookup::named;
use show::{Progress, print};
use std::collections::BTreeSet;
use std::time::Duration;

/// The polling interval of `--wait` and `--watch`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Stores are uneven if their used or provisioned space differs by more than this, in percent of their size.
const UNEVEN_PERCENT: u64 = 10;

/// The options of the commands that move replicas.
#[derive(Args)]
pub(crate) struct MoveOptions {
    /// Show which replicas would move and which have no suitable destination store, without changing anything.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Start even if some replicas have no suitable destination store. Those replicas are left unchanged.
    #[arg(long)]
    pub(crate) partly: bool,
    /// Wait until the replicas have been moved.
    #[arg(long, conflicts_with = "dry_run")]
    pub(crate) wait: bool,
}

impl MoveOptions {
    /// Decides whether the moves may start. If not, prints the plan, and fails if some replicas cannot be placed and
    /// `--partly` was not given.
    pub(crate) fn may_start(
        &self,
        context: &Context,
        planned: &[MoveView],
    ) -> Result<bool, Failure> {
        let checked = if self.partly {
            Ok(())
        } else {
            operations::drain::check_none_stuck(planned, "--partly")
        };
        if !self.dry_run && checked.is_ok() {
            return Ok(true);
        }
        note_changed(false);
        print(context, planned);
        checked.map(|()| false)
    }
}

/// The arguments of `moves`.
#[derive(Args)]
pub(crate) struct MovesArgs {
    /// Show the progress of the moves until they are complete. Exits with code 3 if a
    /// replica has no suitable destination store.
    #[arg(long)]
    watch: bool,
}

pub(crate) async fn ls(context: &Context, options: &MovesArgs) -> Result<(), Failure> {
    if options.watch {
        let moved = wait(context, |_| true, true, async |is_idle| Ok(is_idle)).await?;
        moved.check_readable(context).await?;
    }
    show::ls(context).await
}

/// The arguments of `rebalance`.
#[derive(Args)]
pub(crate) struct RebalanceArgs {
    /// Show which replicas would move, without changing anything.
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
pub(crate) async fn rebalance(context: &Context, options: &RebalanceArgs) -> Result<(), Failure> {
    let client = &context.client;
    if options.dry_run {
        print(context, &client.moves(BTreeSet::new(), true).await?);
        return Ok(());
    }
    let limits = NewSpaceLimits {
        even_out: Some(!options.stop),
        ..NewSpaceLimits::default()
    };
    let newest_event = if options.wait {
        client.events(0, false).await?.last().map_or(0, |e| e.index)
    } else {
        0
    };
    note_changed(client.cluster().await?.space.even_out == options.stop);
    client.set_space_limits(limits).await?;
    if options.stop {
        print_success(
            context.format,
            "the rebalance is stopped; moves that have started continue",
        );
    } else if options.wait {
        let even = async {
            let (mut progress, mut moved) = (Progress::default(), MovedVolumes::default());
            while client.cluster().await?.space.even_out {
                let moves = current_moves(context).await?;
                moved.observe(context, &moves).await?;
                progress.report(context, &moves);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(moved)
        };
        let moved = with_timeout(context, even).await?;
        let remaining = client.moves(BTreeSet::new(), true).await?;
        check_not_stopped(&remaining, &client.events(newest_event, false).await?)?;
        moved.check_readable(context).await?;
        print_success(
            context.format,
            &describe_balance(&client.stores(named("")).await?.list),
        );
    } else {
        print_success(
            context.format,
            "replicas will move until the stores are filled evenly; `ubsctl moves` shows the progress",
        );
    }
    Ok(())
}

/// Fails if a rebalance has ended although replicas can still move. That is no failure if the leader ended it, because
/// a later write or report can make a new move possible at any time. `events` are those since the rebalance started.
fn check_not_stopped(remaining: &[MoveView], events: &[EventRecord]) -> Result<(), Failure> {
    let is_completion = |e: &EventRecord| {
        e.subject == Subject::Cluster && e.text.contains("stores are filled as evenly")
    };
    if remaining.iter().all(|m| m.stage == MoveStage::Stuck) || events.iter().any(is_completion) {
        return Ok(());
    }
    Err(Failure::error(
        "the rebalance was stopped before it finished; moves that have started continue, and `ubsctl rebalance` \
         resumes it",
    ))
}

/// Describes how evenly the stores of each pool are filled after a rebalance has finished.
fn describe_balance(stores: &[StoreView]) -> String {
    let used = |s: &StoreView| Some(s.report.as_ref()?.used_bytes);
    let pools = BTreeSet::from_iter(stores.iter().map(|s| &s.pool));
    let uneven = pools.into_iter().find_map(|pool| {
        let stores = Vec::from_iter(stores.iter().filter(|s| s.pool == *pool).cloned());
        extremes(&stores, "used", used)
            .or_else(|| extremes(&stores, "provisioned", |s| Some(s.provisioned_bytes)))
    });
    match uneven {
        Some(extremes) => format!(
            "nothing more can move: {extremes}; the remaining replicas are too large or have no other suitable \
             store; a volume and its clones move only together (see `ubsctl volume flatten`)"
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
        .filter(|s| s.admin_state == AdminState::Active && s.liveness == Liveness::Online);
    let shares: Vec<(u64, &StoreView)> = active
        .filter_map(|s| Some((bytes(s)?.saturating_mul(100) / s.size_bytes.max(1), s)))
        .collect();
    let least = shares.iter().min_by_key(|(share, _)| share)?;
    let most = shares.iter().max_by_key(|(share, _)| share)?;
    let describe = |(share, s): &(u64, &StoreView)| {
        format!(
            "{} on {} has {verb} {share} % of its size",
            s.id, s.server_name
        )
    };
    (most.0 > least.0 + UNEVEN_PERCENT)
        .then(|| format!("{}, and {}", describe(most), describe(least)))
}

/// Follows the moves that `is_ours` selects until `is_complete` returns true, or until the timeout. With `partly`, it
/// fails as soon as only stuck moves remain.
///
/// Moves also disappear when another command cancels them, so their absence proves nothing. `is_complete` is told
/// whether none remains. It checks the requested result, and fails if that is no longer requested.
pub(crate) async fn wait(
    context: &Context,
    is_ours: impl Fn(&MoveView) -> bool,
    partly: bool,
    is_complete: impl AsyncFn(bool) -> Result<bool, Failure>,
) -> Result<MovedVolumes, Failure> {
    let mut moved = MovedVolumes::default();
    let follow = async {
        let mut progress = Progress::default();
        loop {
            let mut ours = current_moves(context).await?;
            ours.retain(&is_ours);
            moved.observe(context, &ours).await?;
            if is_complete(ours.is_empty()).await? {
                return Ok::<usize, Failure>(0);
            }
            if partly && !ours.is_empty() && ours.iter().all(|m| m.stage == MoveStage::Stuck) {
                return Ok(ours.len());
            }
            progress.report(context, &ours);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    match with_timeout(context, follow).await? {
        0 => Ok(moved),
        stuck => Err(Failure::Unsafe(format!(
            "no other store can take {}; `ubsctl moves` shows the reasons",
            count_of(stuck, "replica")
        ))),
    }
}

/// Lists the moves for a command that waits. The progress of any move counts, because the awaited ones may be next.
async fn current_moves(context: &Context) -> Result<Vec<MoveView>, Failure> {
    let all = context.client.moves(BTreeSet::new(), false).await?;
    let copied_bytes: u64 = all.iter().map(|m| m.copied_bytes).sum();
    context.deadline.observe((all.len(), copied_bytes));
    Ok(all)
}

/// Runs `work` until the timeout or Ctrl-C. In either case the moves continue in the background.
async fn with_timeout<T>(
    context: &Context,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    match context.wait_for(work).await {
        Some(done) => done,
        None => Err(Failure::StillRunning(
            "the moves continue in the background; `ubsctl moves` shows their progress, and `ubsctl resilver \
             ls` shows resilvers that must finish first"
                .into(),
        )),
    }
}
