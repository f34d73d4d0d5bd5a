//! Builds the records of the cluster, its servers and its stores, with the commands that the daemons would send.

use crate::Options;
use crate::inventory::Inventory;
use crate::report::{Obstacle, Report};
use crate::survey::{InputError, Survey};
use control_state::{
    Adoption, ClientId, Command, Envelope, NewServer, NewStore, RecoveryChange, Refusal, Reply,
    State, Subject, apply,
};
use shardmap::level::Level;
use shardmap::units::ServerId;
use uuid::Uuid;

/// Returns a state with all servers and stores, and without volumes. The IDs that it assigns from now on are unused.
pub(crate) fn register(survey: &Survey<'_>, options: &Options) -> Result<State, InputError> {
    let rejected = |origin: &str, refusal: Refusal| InputError::Rejected {
        origin: origin.to_owned(),
        reason: refusal.to_string(),
    };
    let mut state = State::default();
    let init = Command::InitCluster {
        uuid: survey.cluster(),
        name: options.cluster_name.clone(),
    };
    run(&mut state, init, options).map_err(|refusal| rejected("the cluster name", refusal))?;
    let lineage = survey.lineage();
    state.cluster.as_mut().expect("just initialised").lineage = lineage;
    state.last_ids.nsid = survey.last_nsid().0;
    // A daemon that is still running identifies itself only by the ID that the lost metad gave it. If another daemon
    // got that ID, the old one would act on the other's desired state.
    let unused_ids = u32::from(lineage) << 16;
    (state.last_ids.server, state.last_ids.host) = (unused_ids, unused_ids);
    for file in &survey.files {
        register_server(&mut state, &file.inventory, options)
            .map_err(|refusal| rejected(&file.name, refusal))?;
    }
    Ok(state)
}

/// Registers a server and its stores. The storaged does so again when it starts, which corrects the addresses.
fn register_server(
    state: &mut State,
    inventory: &Inventory,
    options: &Options,
) -> Result<(), Refusal> {
    let (cluster, server) = (inventory.cluster, &inventory.server);
    let new = NewServer {
        cluster: Some(cluster),
        uuid: server.uuid,
        name: server.name.clone(),
        address: server.address,
        subsystem_nqn: format!("nqn.2026-01.io.ublkstor:storaged:{}", server.uuid),
        labels: server.labels.clone(),
    };
    run(state, Command::RegisterServer(new), options)?;
    for store in &inventory.stores {
        let new = NewStore {
            cluster,
            server: ServerId(state.last_ids.server),
            uuid: store.uuid,
            size_bytes: store.capacity_bytes,
            address: None,
            pool: store.pool.clone(),
        };
        run(state, Command::RegisterStore(new), options)?;
    }
    Ok(())
}

pub(crate) fn adopt(
    adoption: Adoption,
    state: &mut State,
    options: &Options,
) -> Result<(), Obstacle> {
    let adopt = Command::Recovery(RecoveryChange::Adopt(Box::new(adoption)));
    run(state, adopt, options).map_err(|refusal| Obstacle::Refused(refusal.sentence))
}

/// Records the rebuild in the event log.
pub(crate) fn log_rebuild(state: &mut State, report: &Report, options: &Options) {
    let text = format!(
        "metad was rebuilt from the disks (servers: {}, volumes recovered: {}, volumes left out: {})",
        report.servers,
        report.recovered.len(),
        report.left_out.len()
    );
    let subject = Subject::Cluster;
    run(state, Command::Note { subject, text }, options).expect("the note is short");
}

fn run(state: &mut State, command: Command, options: &Options) -> Result<(), Refusal> {
    let index = state.applied_index + 1;
    let envelope = Envelope {
        level: Level::NEWEST,
        client: ClientId(Uuid::nil()),
        sequence: index,
        at_unix_ms: options.now_unix_ms,
        command,
    };
    if let (Reply::Refused(refusal), _) = apply(state, index, envelope) {
        return Err(refusal);
    }
    Ok(())
}
