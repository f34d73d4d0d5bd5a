//! Integration tests that run storaged as a process, with a single-member metad.

#[cfg(test)]
mod test {
    mod bad_input;
    mod client;
    mod clones;
    mod compare;
    mod copies;
    mod drains;
    mod false_health;
    mod filling;
    mod groups;
    mod growth;
    mod healing;
    mod interface;
    mod lab;
    mod maintenance;
    mod many;
    mod moves;
    mod programs;
    mod reactors;
    mod restarts;
    mod restore;
    mod reverted;
    mod rollback;
    mod s3_server;
    mod schedules;
    mod sector_size;
    mod snapshot_reader;
    mod snapshots;
    mod stored;
}
