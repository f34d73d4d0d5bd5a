//! Tests that run real metad processes with a bucket for metadata backups.

#[cfg(test)]
mod test {
    #[path = "../../processes/test/lab.rs"]
    mod lab;
    mod restore;
}
