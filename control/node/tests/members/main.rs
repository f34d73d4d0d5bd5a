//! Integration tests of metad members and their clients, over loopback in one process.

#[cfg(test)]
mod test {
    mod batches;
    mod lab;
    mod levels;
    mod members;
    mod renumbering;
    mod restores;
    mod reverted_members;
    mod security;
}
