//! Checks that a program still accepts a configuration file with every key of earlier releases.

use std::path::Path;
use toml::{Table, Value};

/// Checks that a program accepts `file`, a configuration in this crate's directory. `print` must load the file as the
/// program does, and return the effective configuration with all defaults.
#[track_caller]
pub fn assert_config_accepted(file: &str, print: impl FnOnce(&Path) -> Result<String, String>) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
    let printed = print(&path).unwrap_or_else(|reason| {
        panic!(
            "a configuration with the keys of earlier releases is refused:\n  {reason}\n\
             Existing installations have such files. Keep accepting the key, as an alias if it \
             was renamed."
        )
    });
    if crate::extends() {
        let read = |text: &str| text.parse::<Table>().expect("the program just accepted it");
        let mut all = read(&std::fs::read_to_string(&path).expect("the program just read it"));
        add(&mut all, &read(&printed));
        let written = std::fs::write(&path, all.to_string());
        written.unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    }
}

/// Adds the keys of `printed` that `all` lacks, with their default values.
fn add(all: &mut Table, printed: &Table) {
    for (key, value) in printed {
        let known = all.entry(key).or_insert_with(|| value.clone());
        match (known, value) {
            (Value::Table(known), Value::Table(value)) => add(known, value),
            (Value::Array(known), Value::Array(value)) => {
                for (known, value) in known.iter_mut().zip(value) {
                    if let (Value::Table(known), Value::Table(value)) = (known, value) {
                        add(known, value);
                    }
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn new_keys_are_added_and_existing_keys_are_unchanged() {
        let read = |text: &str| text.parse::<Table>().unwrap();
        let mut all = read("a = 1\n[b]\nc = 2\n[[d]]\ne = 3\n");
        add(
            &mut all,
            &read("a = 7\nf = 4\n[b]\ng = 5\n[[d]]\ne = 7\nh = 6\n"),
        );
        assert_eq!(
            all,
            read("a = 1\nf = 4\n[b]\nc = 2\ng = 5\n[[d]]\ne = 3\nh = 6\n")
        );
    }
}
