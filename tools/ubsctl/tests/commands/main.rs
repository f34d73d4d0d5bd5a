//! Tests that run ubsctl as a process. The daemons must have been built: `cargo build --workspace --bins`.

#[cfg(test)]
mod test {
    mod images;
    mod security;
    mod verbs;
}
