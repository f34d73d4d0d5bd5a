//! Recognizes input that is not a raw disk image, and explains how to import it.

use super::length::RecordedLength;
use super::sectors::{field, has};
use crate::stream::is_stream;
use std::path::Path;
use trust::saved_text;

const WRONG_FILE: &str = "Check that you have named the right file.";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    /// A virtual machine disk that qemu-img can convert.
    Container {
        /// The name of the format for `qemu-img -f`.
        driver: &'static str,
        /// The size of the disk inside, if the header states it.
        disk_bytes: Option<u64>,
    },
    /// A compressed file, and the program that decompresses it.
    Compressed(&'static str),
    /// An archive of files, and the command that extracts it.
    Archive {
        name: &'static str,
        extract: &'static str,
    },
    /// The output of `ubsctl snapshot export`.
    SnapshotStream,
    /// Any other file: what it is, and how to get the image.
    Other {
        name: &'static str,
        remedy: &'static str,
    },
}

/// Returns the format that the first bytes of the input identify, or `None` for a raw image.
pub(super) fn detect(head: &[u8]) -> Option<Format> {
    let probes = [container, archive, compressed, backup, document];
    let found = probes.iter().find_map(|probe| probe(head));
    // A disk may begin with boot code or with the remains of earlier content, so a partition table or a file system
    // overrules the remaining signs.
    if found.is_some() || RecordedLength::detect(head).is_some() {
        return found;
    }
    let probes = [unix_archive, other_file, text_file];
    probes.iter().find_map(|probe| probe(head))
}

fn container(head: &[u8]) -> Option<Format> {
    let has = |offset, magic: &[u8]| has(head, offset, magic);
    let field = |offset| field::<8>(head, offset);
    let container = |driver, disk_bytes| Some(Format::Container { driver, disk_bytes });
    if has(0, b"QFI\xfb") {
        let driver = if has(4, &[0, 0, 0, 1]) {
            "qcow"
        } else {
            "qcow2"
        };
        container(driver, field(24).map(u64::from_be_bytes))
    } else if has(0, b"KDMV") {
        let sectors = field(12).map(u64::from_le_bytes);
        container("vmdk", sectors.and_then(|count| count.checked_mul(512)))
    } else if has(0, b"COWD") || has(0, b"# Disk DescriptorFile") {
        container("vmdk", None)
    } else if has(0, b"vhdxfile") {
        container("vhdx", None)
    } else if has(0, b"conectix") {
        container("vpc", None)
    } else if has(64, b"\x7f\x10\xda\xbe") {
        container("vdi", field(368).map(u64::from_le_bytes))
    } else if has(0, b"QED\0") {
        container("qed", field(48).map(u64::from_le_bytes))
    } else if has(0, b"WithoutFreeSpace") || has(0, b"WithouFreSpacExt") {
        container("parallels", None)
    } else {
        None
    }
}

fn archive(head: &[u8]) -> Option<Format> {
    let archives: [(usize, &[u8], _, _); 5] = [
        (257, b"ustar\0", "tar or OVA", "tar -xf"),
        (257, b"ustar  \0", "tar or OVA", "tar -xf"),
        (0, b"PK\x03\x04", "zip", "unzip"),
        (0, b"7z\xbc\xaf\x27\x1c", "7z", "7z x"),
        (0, b"Rar!\x1a\x07", "RAR", "unrar x"),
    ];
    let found = archives
        .into_iter()
        .find(|(offset, magic, ..)| has(head, *offset, magic));
    found.map(|(_, _, name, extract)| Format::Archive { name, extract })
}

fn unix_archive(head: &[u8]) -> Option<Format> {
    let (name, extract) = if has(head, 0, b"!<arch>\n") {
        ("Unix ar", "ar x")
    } else if has(head, 0, b"070701") || has(head, 0, b"070702") {
        ("cpio", "cpio -idF")
    } else if field::<512>(head, 0).is_some_and(|header| has_tar_checksum(&header)) {
        ("tar", "tar -xf")
    } else {
        return None;
    };
    Some(Format::Archive { name, extract })
}

/// A tar header in the v7 format has no magic number. Its checksum is the octal sum of its bytes, with spaces in place of
/// the checksum itself.
fn has_tar_checksum(header: &[u8; 512]) -> bool {
    let summed = header[..148].iter().chain(&[b' '; 8]).chain(&header[156..]);
    let sum: u32 = summed.copied().map(u32::from).sum();
    let recorded = String::from_utf8_lossy(&header[148..156]);
    u32::from_str_radix(recorded.trim_matches([' ', '\0']), 8) == Ok(sum)
}

fn compressed(head: &[u8]) -> Option<Format> {
    let program = match head {
        [0x04, 0x22, 0x4d, 0x18, ..] | [0x02, 0x21, 0x4c, 0x18, ..] => "lz4",
        [0x1f, 0x8b, 0x08, ..] => "gzip",
        // pzstd begins with a skippable frame.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => "zstd",
        _ if has(head, 0, b"\xfd7zXZ\0") => "xz",
        _ if has(head, 0, b"BZh") && has(head, 4, b"1AY&SY") => "bzip2",
        _ if has(head, 0, b"LZIP\x01") => "lzip",
        _ if has(head, 0, b"\x89LZO\0\r\n") => "lzop",
        _ if is_lzma(head) => "lzma",
        _ => return None,
    };
    Some(Format::Compressed(program))
}

/// The format has no magic number. This looks for the default properties, a usual dictionary size, and a length that is
/// unknown or plausible.
fn is_lzma(head: &[u8]) -> bool {
    let dictionary = field(head, 1).map_or(0, u32::from_le_bytes);
    let length = field(head, 5).map_or(0, u64::from_le_bytes);
    has(head, 0, b"\x5d\0\0")
        && matches!(dictionary.count_ones(), 1 | 2)
        && (length == u64::MAX || (1..1 << 48).contains(&length))
}

/// Recognizes files that hold a disk, but need the program that wrote them.
fn backup(head: &[u8]) -> Option<Format> {
    let (name, remedy) = if is_stream(head) {
        return Some(Format::SnapshotStream);
    } else if has(head, 0, b"UBSBUCKT") {
        (
            "an object of a ublkstor backup",
            "Use `ubsctl backup restore`.",
        )
    } else if has(head, 0, b"VMA\0\0\0\0\x01") {
        ("a Proxmox backup", "Extract its disks with `vma extract`.")
    } else if has(head, 0, b"partclone-image") {
        ("a Partclone image", "Convert it with `partclone.restore`.")
    } else if has(head, 0, b"\x3a\xff\x26\xed\x01\0") {
        ("an Android sparse image", "Convert it with `simg2img`.")
    } else {
        return None;
    };
    Some(Format::Other { name, remedy })
}

/// Recognizes an image that is encrypted or follows HTTP headers, and common files that hold no disk.
fn other_file(head: &[u8]) -> Option<Format> {
    let http = "Download the image again without the headers, which `curl -i` and `wget --save-headers` add.";
    let decrypt = "Decrypt it first.";
    let files: [(&[u8], &str, &str); 11] = [
        (b"HTTP/1.", "an HTTP response", http),
        (b"HTTP/2 ", "an HTTP response", http),
        (b"HTTP/3 ", "an HTTP response", http),
        (b"Salted__", "the output of `openssl enc`", decrypt),
        (b"U2FsdGVkX1", "the output of `openssl enc -a`", decrypt),
        (b"age-encryption.org/", "the output of `age`", decrypt),
        (b"-----BEGIN ", "a PEM or PGP file", WRONG_FILE),
        (b"\x7fELF", "an ELF program", WRONG_FILE),
        (b"\xed\xab\xee\xdb", "an RPM package", WRONG_FILE),
        (b"%PDF-", "a PDF document", WRONG_FILE),
        (b"\x89PNG\r\n", "a PNG picture", WRONG_FILE),
    ];
    let found = files
        .into_iter()
        .find(|(magic, ..)| head.starts_with(magic));
    found.map(|(_, name, remedy)| Format::Other { name, remedy })
}

/// Recognizes a list of checksums, and an HTTP error such as `404: Not Found`. Other text may be a test pattern.
fn text_file(head: &[u8]) -> Option<Format> {
    let bytes = saved_text::to_utf8(head);
    let text = str::from_utf8(&bytes).ok()?;
    let is_text = text
        .chars()
        .all(|c| !c.is_control() || c.is_ascii_whitespace());
    let lists_checksums = text.split_once(' ').is_some_and(|(digest, rest)| {
        matches!(digest.len(), 32 | 40 | 64 | 128)
            && digest.bytes().all(|byte| byte.is_ascii_hexdigit())
            && rest.starts_with([' ', '*'])
    });
    let is_http_error = text
        .split_once([' ', ':'])
        .is_some_and(|(status, _)| head.len() < 512 && matches!(status.parse(), Ok(400..600_u16)));
    let found = is_text && (lists_checksums || is_http_error);
    found.then_some(Format::Other {
        name: "text",
        remedy: "Read it: it may be the wrong file, or the error message of a failed download.",
    })
}

/// Recognizes what a failed download leaves in place of the image.
fn document(head: &[u8]) -> Option<Format> {
    let starts = [
        ("<!doctype html", "an HTML page"),
        ("<html", "an HTML page"),
        ("<head>", "an HTML page"),
        ("<body", "an HTML page"),
        ("<!--", "an HTML or XML document"),
        ("<?xml", "an XML document"),
        ("<error>", "an XML document"),
        ("{\"", "a JSON document"),
        ("{ \"", "a JSON document"),
        ("version https:", "a Git LFS pointer"),
    ];
    let text = saved_text::to_string(head);
    let words: Vec<&str> = text.split_whitespace().take(2).collect();
    let first = words.join(" ").to_ascii_lowercase();
    let (_, name) = starts
        .into_iter()
        .find(|(start, _)| first.starts_with(start))?;
    let remedy = "The download may have failed; read this text, and download the image again.";
    // Binary data may begin with the same few bytes.
    (!text.contains('\0')).then_some(Format::Other { name, remedy })
}

/// Returns the error message, with the commands that import this format. `file` is `None` for a pipe.
pub(super) fn advice(format: Format, file: Option<&Path>, volume: &str) -> String {
    let input = file.map_or("the input".into(), |file| file.display().to_string());
    let file = file.map_or("FILE".into(), |file| quote(&file.display().to_string()));
    let commands = match format {
        Format::Container { driver, disk_bytes } => {
            let size = disk_bytes.map_or("SIZE".into(), |bytes| bytes.to_string());
            format!(
                "{input} is a {driver} image, not a raw image. Convert it over NBD, on a host that \
                 runs clientd:\n  \
                 ubsctl volume create {volume} --size {size} --sector-size 512 --wait\n  \
                 ubsctl volume attach {volume} --on HOST --via nbd --wait\n  \
                 qemu-img convert -n --target-is-zero -f {driver} -O raw {file} \
                 'nbd+unix:///{volume}?socket=/run/ublkstor/clientd/nbd.sock'\n  \
                 ubsctl volume detach {volume} --wait\n\
                 Use the address that `volume attach` prints. `qemu-img info` shows the size."
            )
        }
        Format::Archive { name, extract } => format!(
            "{input} is a {name} archive, not a raw image. Extract it, and import the disk image \
             that it contains:\n  {extract} {file}"
        ),
        Format::Compressed(program) => format!(
            "{input} is compressed with {program}. Decompress it into a pipe:\n  \
             {program} -dc {file} | ubsctl volume import {volume} --from - --size SIZE\n\
             SIZE is the uncompressed size, which `{program} -dc {file} | wc -c` prints."
        ),
        Format::SnapshotStream => format!(
            "{input} is a stream from `ubsctl snapshot export`, not a raw image. Convert it first:\n  \
             ubsctl snapshot import --from {file} --to IMAGE\n  \
             ubsctl volume import {volume} --from IMAGE"
        ),
        Format::Other { name, remedy } => format!("{input} is {name}, not a raw image. {remedy}"),
    };
    format!("{commands}\nIf it is a raw image that happens to begin with these bytes, add --raw.")
}

/// Quotes a word for a POSIX shell, if it needs quoting.
fn quote(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
    if word.chars().all(plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod test {
    use super::super::sectors::test::{LINUX, SIGNATURE};
    use super::*;

    fn head(parts: &[(usize, &[u8])]) -> Vec<u8> {
        let mut head = vec![0; 512];
        for (offset, bytes) in parts {
            head[*offset..][..bytes.len()].copy_from_slice(bytes);
        }
        head
    }

    #[test]
    fn containers_are_recognized_with_their_size() {
        let gib = 1_u64 << 30;
        let qcow2 = head(&[(0, b"QFI\xfb\0\0\0\x03"), (24, &gib.to_be_bytes())]);
        let vmdk = head(&[(0, b"KDMV"), (12, &(gib / 512).to_le_bytes())]);
        let vdi = head(&[(64, b"\x7f\x10\xda\xbe"), (368, &gib.to_le_bytes())]);
        for (head, driver, disk_bytes) in [
            (qcow2, "qcow2", Some(gib)),
            (vmdk, "vmdk", Some(gib)),
            (vdi, "vdi", Some(gib)),
            (head(&[(0, b"KDMV"), (12, &[0xff; 8])]), "vmdk", None),
            (b"QFI\xfb".to_vec(), "qcow2", None),
            (b"# Disk DescriptorFile\n".to_vec(), "vmdk", None),
            (b"vhdxfile".to_vec(), "vhdx", None),
        ] {
            assert_eq!(
                detect(&head),
                Some(Format::Container { driver, disk_bytes })
            );
        }
    }

    #[test]
    fn compressed_files_are_recognized_and_raw_images_are_not() {
        for (head, program) in [
            (&b"\x1f\x8b\x08\0"[..], "gzip"),
            (b"\xfd7zXZ\0\0", "xz"),
            (b"\x28\xb5\x2f\xfd\x04", "zstd"),
            (b"\x50\x2a\x4d\x18\x04\0\0\0", "zstd"),
            (b"\x5d\0\0\x80\0\xff\xff\xff\xff\xff\xff\xff\xff", "lzma"),
            (b"LZIP\x01", "lzip"),
            (b"BZh91AY&SY", "bzip2"),
        ] {
            assert_eq!(detect(head), Some(Format::Compressed(program)));
        }
        for raw in [
            &b""[..],
            b"QFI\0",
            b"\x1f\x8b\0",
            b"\xeb\x63\x90",
            &[0; 512],
        ] {
            assert_eq!(detect(raw), None);
        }
    }

    #[test]
    fn failed_downloads_are_recognized_and_similar_raw_data_is_not() {
        for (text, name) in [
            ("\u{feff}\r\n<!DOCTYPE HTML PUBLIC", "HTML"),
            ("<!-- proxy -->\n<html>", "HTML"),
            ("404: Not Found", "is text"),
            ("<html><head><title>404", "HTML"),
            ("<?xml version=\"1.0\"?><Error>", "XML"),
            ("{\n  \"message\": \"Not Found\"}", "JSON"),
            ("version https://example.org/spec/v1\n", "Git LFS"),
        ] {
            let message = advice(detect(text.as_bytes()).unwrap(), None, "v");
            assert!(
                message.contains(name) && message.contains("--raw"),
                "{message}"
            );
        }
        for start in [&b"{\""[..], b"<html", b"\x5d", b"\x5d\0\0\x80"] {
            assert_eq!(detect(&head(&[(0, start)])), None);
        }
    }

    #[test]
    fn other_files_are_recognized_unless_they_have_a_partition_table() {
        for (start, name) in [
            (&b"\x7fELF\x02"[..], "ELF"),
            (b"!<arch>\n", "ar x"),
            (b"Salted__", "openssl enc"),
            (b"HTTP/1.1 200 OK\r\n", "curl -i"),
            (b"HTTP/2 200\r\n", "curl -i"),
        ] {
            let message = advice(detect(&head(&[(0, start)])).unwrap(), None, "v");
            assert!(message.contains(name), "{message}");
            assert_eq!(detect(&head(&[(0, start), LINUX, SIGNATURE])), None);
        }
    }

    #[test]
    fn a_v7_tar_archive_is_recognized_by_its_checksum() {
        let named = |name: &[u8]| detect(&head(&[(0, name), (148, b"000541\0 ")]));
        assert!(matches!(
            named(b"a"),
            Some(Format::Archive { name: "tar", .. })
        ));
        assert_eq!(named(b"b"), None);
    }

    #[test]
    fn text_is_an_image_unless_it_lists_checksums() {
        assert_eq!(detect(&b"data".repeat(128)), None);
        assert_eq!(detect(b"some data"), None);
        let sums = format!("{}  disk.raw\n", "0f".repeat(32)).repeat(512);
        assert!(detect(sums.as_bytes()).is_some());
    }

    #[test]
    fn the_advice_quotes_the_file_name() {
        let text = advice(Format::Compressed("xz"), Some(Path::new("bob's a.xz")), "v");
        assert!(text.contains(r"xz -dc 'bob'\''s a.xz' | ubsctl volume import v"));
    }
}
