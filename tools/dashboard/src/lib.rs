//! The web dashboard: its files, and the documents that they fetch. metad serves it for reading, and `ubsctl serve`
//! with actions, which use the HTTP API.

mod on_demand;
pub mod survey;
mod views;

pub use on_demand::OnDemand;
pub use views::{error_json, members_json};

use control_api::client::MetadClient;
use serde_json::Value;
use survey::Survey;
use uuid::Uuid;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    ReadOnly,
    WithActions,
}

/// A file of the dashboard. It contains nothing about the cluster.
#[derive(Clone, Copy, Debug)]
pub struct File {
    pub media_type: &'static str,
    pub text: &'static str,
}

pub fn file(path: &str, mode: Mode) -> Option<File> {
    const SCRIPT: &str = "text/javascript; charset=utf-8";
    let (media_type, text) = match (path, mode) {
        ("/", _) => (
            "text/html; charset=utf-8",
            include_str!("../pages/index.html"),
        ),
        ("/page.css", _) => ("text/css; charset=utf-8", include_str!("../pages/page.css")),
        ("/page.js", _) => (SCRIPT, include_str!("../pages/page.js")),
        ("/actions.js", Mode::ReadOnly) => (SCRIPT, ""),
        ("/actions.js", Mode::WithActions) => (SCRIPT, include_str!("../pages/actions.js")),
        _ => return None,
    };
    Some(File { media_type, text })
}

/// Returns the document at `path`, or the error document that says why the cluster has not provided it. Returns `None`
/// if there is no such path.
pub async fn document(
    path: &str,
    client: &MetadClient,
    surveys: &OnDemand<Survey>,
) -> Option<Result<Value, Value>> {
    Some(match path {
        "/overview.json" => survey::overview(surveys).await,
        "/volumes.json" => views::volumes(client).await.map_err(error_json),
        _ => {
            let id = path.strip_prefix("/volume/")?.strip_suffix(".json")?;
            views::one_volume(client, Uuid::try_parse(id).ok()?)
                .await
                .map_err(error_json)
        }
    })
}
