//! Sets the admin state (`Standing`) of servers and stores, for `cordon`, `uncordon`, `drain` and `evacuate`.

use crate::context::Context;
use crate::failure::Failure;
use control_state::{Command, Standing};
use shardmap::units::{ServerId, StoreId};

pub(crate) enum Subject {
    Server(ServerId, String),
    Store(StoreId),
}

impl Subject {
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Server(_, name) => format!("server {name}"),
            Self::Store(store) => store.to_string(),
        }
    }
}

pub(crate) async fn servers(context: &Context, names: &[String]) -> Result<Vec<Subject>, Failure> {
    let mut all = Vec::new();
    for name in names {
        let server = context.server(name).await?;
        all.push(Subject::Server(server.id, server.name));
    }
    Ok(all)
}

pub(crate) async fn stores(context: &Context, names: &[String]) -> Result<Vec<Subject>, Failure> {
    let mut all = Vec::new();
    for name in names {
        all.push(Subject::Store(context.store(name).await?.id));
    }
    Ok(all)
}

pub(crate) async fn set(
    context: &Context,
    all: &[Subject],
    standing: Standing,
) -> Result<(), Failure> {
    let what = match standing {
        Standing::Active => "accepts new replicas again",
        Standing::Cordoned => "is cordoned: it keeps its replicas and receives no new ones",
        Standing::Draining => "is being drained; `ubsctl moves` shows the progress",
    };
    let steps = all.iter().map(|one| {
        let command = match *one {
            Subject::Server(server, _) => Command::SetServerStanding { server, standing },
            Subject::Store(store) => Command::SetStoreStanding { store, standing },
        };
        (command, format!("{} {what}", one.name()))
    });
    context.run_all(steps.collect()).await
}
