//! Recognizes input that is not a raw disk image, and explains how to import it.

use std::path::Path;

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
}

/// Returns the format that the first bytes of the input identify, or `None` for a raw image.
pub(super) fn detect(head: &[u8]) -> Option<Format> {
    let has = |offset: usize, magic: &[u8]| head.get(offset..offset + magic.len()) == Some(magic);
    let field = |offset: usize| head.get(offset..)?.first_chunk::<8>().copied();
    let container = |driver, disk_bytes| Some(Format::Container { driver, disk_bytes });
    let archive = |name, extract| Some(Format::Archive { name, extract });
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
    } else if has(257, b"ustar\0") || has(257, b"ustar  \0") {
        archive("tar or OVA", "tar -xf")
    } else if has(0, b"PK\x03\x04") {
        archive("zip", "unzip")
    } else if has(0, b"7z\xbc\xaf\x27\x1c") {
        archive("7z", "7z x")
    } else if has(0, b"\x04\x22\x4d\x18") {
        Some(Format::Compressed("lz4"))
    } else if has(0, b"\x1f\x8b\x08") {
        Some(Format::Compressed("gzip"))
    } else if has(0, b"\xfd7zXZ\0") {
        Some(Format::Compressed("xz"))
    } else if has(0, b"\x28\xb5\x2f\xfd") {
        Some(Format::Compressed("zstd"))
    } else if has(0, b"BZh") && has(4, b"1AY&SY") {
        Some(Format::Compressed("bzip2"))
    } else {
        None
    }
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
            (b"BZh91AY&SY", "bzip2"),
        ] {
            assert_eq!(detect(head), Some(Format::Compressed(program)));
        }
        for raw in [&b""[..], b"QFI", b"\x1f\x8b\0", b"\xeb\x63\x90", &[0; 512]] {
            assert_eq!(detect(raw), None);
        }
    }

    #[test]
    fn the_advice_quotes_the_file_name() {
        let text = advice(Format::Compressed("xz"), Some(Path::new("bob's a.xz")), "v");
        assert!(text.contains(r"xz -dc 'bob'\''s a.xz' | ubsctl volume import v"));
    }
}
