//! Writes a host's connection errors into the note of a volume's report, and finds them there again. They travel as
//! text, so that every release of metad passes them on and every release of `ubsctl` shows them.

use std::net::SocketAddr;

/// metad refuses a report with a longer note.
const NOTE_BYTES_MAX: usize = 512;
const SEPARATOR: &str = "; ";

fn prefix(server: SocketAddr) -> String {
    format!("last error of {server}: ")
}

/// Appends the error of a server, unless the note already has one for it or is full.
pub fn append(note: &mut String, server: SocketAddr, error: &str) {
    let part = format!("{SEPARATOR}{}{error}", prefix(server));
    if find(note, server).is_none() && note.len() + part.len() <= NOTE_BYTES_MAX {
        note.push_str(&part);
    }
}

pub fn find(note: &str, server: SocketAddr) -> Option<&str> {
    let prefix = prefix(server);
    note.split(SEPARATOR)
        .find_map(|part| part.strip_prefix(&prefix))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_note_has_one_error_for_each_server_as_far_as_they_fit() {
        let server = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let mut note = "not in sync: store-1".to_owned();
        for port in [44, 44].into_iter().chain(1..40) {
            append(&mut note, server(port), &format!("timeout: {port}"));
        }
        assert!(note.len() <= NOTE_BYTES_MAX);
        assert_eq!(note.matches("timeout: 44").count(), 1);
        assert_eq!(find(&note, server(4)), Some("timeout: 4"));
        assert_eq!(find(&note, server(39)), None);
    }
}
