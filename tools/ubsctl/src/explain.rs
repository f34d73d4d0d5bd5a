//! `ubsctl volume explain`: describes a volume's problems, their remedies, and which servers can be stopped safely.

use crate::context::Context;
use crate::output::{Format, document, print_line};
use crate::relief::Relief;
use control_api::client::MetadError;
use control_api::wall_clock::unix_ms;
use control_api::{MoveView, VolumeView};
use control_health::admission::Admission;
use control_health::explain::{lines, stuck_moves};
use control_health::listings::ClusterContext;
use documents::merged;
use documents::volume::{HealthSummary, state};
use operations::Failure;
use operations::lookup::named;
use serde_json::{Value, json};
use shardmap::level::Level;
use std::collections::BTreeSet;

pub(crate) async fn volumes(context: &Context, names: &[String]) -> Result<(), Failure> {
    let volumes = context.volumes(names).await?;
    let resilvers = context.client.resilvers(named("")).await?;
    let stores = context.client.stores(named("")).await?.list;
    let admission = Admission::of(&context.client.daemons().await?);
    let cluster = ClusterContext {
        resilvers: &resilvers,
        stores: &stores,
        admission: &admission,
        now_unix_ms: unix_ms(),
    };
    let moves = if context.client.cluster().await?.level >= Level(12) {
        fetch_moves(context, &volumes, cluster).await
    } else {
        Ok(Default::default())
    };
    let moves_of = |v| match &moves {
        Ok((moves, relief)) => [relief.lines(v), stuck_moves(v, moves)].concat(),
        Err(error) => vec![format!(
            "cannot check whether a replica needs another store: {error}"
        )],
    };
    let explanations = volumes
        .iter()
        .map(|v| (v, [lines(v, cluster), moves_of(v)].concat()));
    if context.format == Format::Json {
        let body = |(v, lines): (&VolumeView, Vec<String>)| {
            merged(
                json!({ "name": v.name, "state": state(v), "explanation": lines }),
                HealthSummary::from(v),
            )
        };
        let mut items: Vec<Value> = explanations.map(body).collect();
        if items.len() == 1 {
            document("VolumeExplanation", items.remove(0));
        } else {
            document("VolumeExplanationList", json!({ "items": items }));
        }
        return Ok(());
    }
    for (i, (_, lines)) in explanations.enumerate() {
        if i > 0 {
            print_line("");
        }
        lines.iter().for_each(|line| print_line(line));
    }
    Ok(())
}

/// Returns the current moves, and the ways to move replicas off the full stores of these volumes.
async fn fetch_moves(
    context: &Context,
    volumes: &[VolumeView],
    cluster: ClusterContext<'_>,
) -> Result<(Vec<MoveView>, Relief), MetadError> {
    let moves = context.client.moves(BTreeSet::new(), false).await?;
    let relief = Relief::fetch(context, volumes, cluster, &moves).await?;
    Ok((moves, relief))
}
