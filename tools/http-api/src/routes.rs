//! The routes. Each handler carries its part of the OpenAPI description: its name is the operation's ID, and its
//! comment the summary.

mod backups;
mod handler;
mod overview;
mod schedules;
mod servers;
mod snapshots;
mod trash;
mod volumes;

use handler::Routes;

pub(crate) fn all() -> Routes {
    let parts = [
        overview::routes(),
        volumes::routes(),
        trash::routes(),
        snapshots::routes(),
        schedules::routes(),
        backups::routes(),
        servers::routes(),
    ];
    parts.into_iter().fold(Routes::new(), Routes::merge)
}
