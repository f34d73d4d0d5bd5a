//! Sets whether servers and stores accept new replicas or are being emptied (their `AdminState`), for the commands
//! `cordon`, `uncordon`, `drain` and `evacuate`.

use crate::context::Context;
use crate::failure::Failure;
use control_state::{AdminState, Command};
use shardmap::units::{ServerId, StoreId};

pub(crate) enum Target {
    Server(ServerId, String),
    Store(StoreId),
}

impl Target {
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Server(_, name) => format!("server {name}"),
            Self::Store(store) => store.to_string(),
        }
    }
}

pub(crate) async fn servers(context: &Context, names: &[String]) -> Result<Vec<Target>, Failure> {
    let mut all = Vec::new();
    for name in names {
        let server = context.server(name).await?;
        all.push(Target::Server(server.id, server.name));
    }
    Ok(all)
}

pub(crate) async fn stores(context: &Context, names: &[String]) -> Result<Vec<Target>, Failure> {
    let mut all = Vec::new();
    for name in names {
        all.push(Target::Store(context.store(name).await?.id));
    }
    Ok(all)
}

pub(crate) async fn set(
    context: &Context,
    all: &[Target],
    standing: AdminState,
) -> Result<(), Failure> {
    let what = match standing {
        AdminState::Active => "accepts new replicas again",
        AdminState::Cordoned => "is cordoned: it keeps its replicas and receives no new ones",
        AdminState::Draining => "is being drained; `ubsctl moves` shows the progress",
    };
    let steps = all.iter().map(|one| {
        let command = match *one {
            Target::Server(server, _) => Command::SetServerAdminState {
                server,
                admin_state: standing,
            },
            Target::Store(store) => Command::SetStoreAdminState {
                store,
                admin_state: standing,
            },
        };
        (command, format!("{} {what}", one.name()))
    });
    context.run_all(steps.collect()).await
}
