//! Adds `apiVersion`, `kind` and `changed` to the documents, as `ubsctl -o json` does.

use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use documents::{
    API_VERSION, backup, error, event, finding, host, moves, pool, resilver, schedule, server,
    snapshot,
};
use documents::{status, store, volume};
use serde::Serialize;
use utoipa::ToSchema;

pub(crate) fn json(document: &impl Serialize) -> Response {
    match serde_json::to_vec(document) {
        Ok(body) => ([(CONTENT_TYPE, "application/json")], body).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// Defines a response with a field `body`, after the keys that every document has.
macro_rules! response {
    ($name:ident, $kind:expr, $(#[$attribute:meta])* $field:ident: $($body:tt)+) => {
        #[derive(Debug, Serialize, ToSchema)]
        #[serde(rename_all = "camelCase")]
        pub(crate) struct $name {
            api_version: &'static str,
            kind: &'static str,
            /// In the answer to a change: false if the request had nothing to do.
            #[serde(skip_serializing_if = "Option::is_none")]
            changed: Option<bool>,
            $(#[$attribute])*
            $field: $($body)+,
        }

        impl $name {
            pub(crate) const fn of($field: $($body)+) -> Self {
                Self { api_version: API_VERSION, kind: $kind, changed: None, $field }
            }
        }

        impl IntoResponse for $name {
            fn into_response(self) -> Response {
                json(&self)
            }
        }
    };
}

macro_rules! lists {
    ($($name:ident: $module:ident::$item:ident),* $(,)?) => {$(
        response!($name, stringify!($name), items: Vec<$module::$item>);

        impl<T: Into<$module::$item>> FromIterator<T> for $name {
            fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
                Self::of(items.into_iter().map(Into::into).collect())
            }
        }
    )*};
}

/// Defines responses that can also answer a change.
macro_rules! changeable {
    ($($name:ident($kind:literal): $module:ident::$body:ident),* $(,)?) => {$(
        response!($name, $kind, #[serde(flatten)] body: $module::$body);

        impl $name {
            pub(crate) const fn changed(mut self, has_changed: bool) -> Self {
                self.changed = Some(has_changed);
                self
            }
        }
    )*};
}

response!(ErrorDocument, "Error", #[serde(flatten)] body: error::Error);
response!(StatusDocument, "Status", #[serde(flatten)] body: status::Status);
response!(DiagnosisDocument, "Diagnosis", #[serde(flatten)] body: finding::Diagnosis);

changeable! {
    DeletionDocument("Deletion"): volume::Deletion,
    RollbackDocument("Rollback"): snapshot::Rollback,
    ScheduleDocument("Schedule"): schedule::Schedule,
    ServerDocument("Server"): server::Server,
    SnapshotDocument("Snapshot"): snapshot::Snapshot,
    VolumeDocument("Volume"): volume::Volume,
}

lists! {
    BackupList: backup::ListedBackup,
    EventList: event::Event,
    HostList: host::Host,
    MoveList: moves::Move,
    PoolList: pool::Pool,
    ResilverList: resilver::Resilver,
    ScheduleList: schedule::Schedule,
    ServerList: server::Server,
    SnapshotList: snapshot::Snapshot,
    StoreList: store::Store,
    VolumeList: volume::Volume,
}

impl DeletionDocument {
    pub(crate) fn of_one(name: String, is_deleted: bool) -> Self {
        let (deleted, absent) = std::iter::once(name).partition(|_| is_deleted);
        Self::of(volume::Deletion { deleted, absent }).changed(is_deleted)
    }
}
