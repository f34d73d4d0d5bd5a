//! Integration tests that run storaged as a process, with a single-member metad.

#[cfg(test)]
mod test {
    mod address_changes;
    mod adoption;
    mod bad_input;
    mod client;
    mod clones;
    mod compare;
    mod crashes;
    mod digests;
    mod drains;
    mod false_health;
    mod flatten;
    mod groups;
    mod growth;
    mod healing;
    mod held_slices;
    mod interface;
    mod many_slices;
    mod many_volumes;
    mod metad_restore;
    mod offline_resilver;
    mod pools;
    mod prepare_stores;
    mod probes;
    mod reactors;
    mod rebuild;
    mod reinstalled_host;
    mod replica_count;
    mod rescue;
    mod resilver_watch;
    mod resilver_with_snapshots;
    mod restarts;
    mod restore;
    mod reused_names;
    mod reverted;
    mod rollback;
    mod s3_replica;
    mod schedules;
    mod sector_size;
    mod secure_cluster;
    mod security;
    mod snapshot_reader;
    mod snapshots;
    mod stale_replicas;
    mod stored;
    mod unfinished;
    mod unreadable_blocks;
    mod without_io_uring;
}
