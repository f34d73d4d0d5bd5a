//! Sends generic netlink requests to the kernel, and parses the replies.
#![allow(clippy::host_endian_bytes, reason = "netlink is defined in host order")]

use rustix::io::{Errno, retry_on_intr};
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};

/// The sizes of `struct nlmsghdr`, `struct genlmsghdr` and `struct nlattr`.
const HEADER_BYTES: usize = 16;
const COMMAND_BYTES: usize = 4;
const ATTRIBUTE_HEADER_BYTES: usize = 4;
const ALIGNMENT_BYTES: usize = 4;
const REPLY_BYTES_MAX: usize = 8192;

const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;
const NLMSG_ERROR: u16 = 2;
const NLA_F_NESTED: u16 = 1 << 15;

const GENL_ID_CTRL: u16 = 16;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;

/// An encoded list of attributes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Attributes(Vec<u8>);

impl Attributes {
    pub(super) fn u32(self, kind: u16, value: u32) -> Self {
        self.bytes(kind, &value.to_ne_bytes())
    }

    pub(super) fn u64(self, kind: u16, value: u64) -> Self {
        self.bytes(kind, &value.to_ne_bytes())
    }

    pub(super) fn string(self, kind: u16, value: &str) -> Self {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat())
    }

    pub(super) fn nested(self, kind: u16, inner: &Self) -> Self {
        self.bytes(kind | NLA_F_NESTED, &inner.0)
    }

    fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        let len = u16::try_from(ATTRIBUTE_HEADER_BYTES + value.len()).expect("values are short");
        self.0.extend(len.to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        let padded = self.0.len().next_multiple_of(ALIGNMENT_BYTES);
        self.0.resize(padded, 0);
        self
    }

    fn get<const N: usize>(&self, kind: u16) -> Result<[u8; N], Errno> {
        let mut at = 0;
        while u16::from_ne_bytes(field(&self.0, at + 2)?) != kind {
            let len = usize::from(u16::from_ne_bytes(field(&self.0, at)?));
            at += len.max(1).next_multiple_of(ALIGNMENT_BYTES);
        }
        field(&self.0, at + ATTRIBUTE_HEADER_BYTES)
    }
}

fn field<const N: usize>(message: &[u8], at: usize) -> Result<[u8; N], Errno> {
    let bytes = message.get(at..).and_then(<[u8]>::first_chunk);
    bytes.copied().ok_or(Errno::BADMSG)
}

/// The number under which a driver receives requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Family(u16);

impl Family {
    /// Fails with `ENOENT` if no driver has this name.
    pub(super) fn named(name: &str) -> Result<Self, Errno> {
        let request = Attributes::default().string(CTRL_ATTR_FAMILY_NAME, name);
        let reply = Self(GENL_ID_CTRL).call(CTRL_CMD_GETFAMILY, &request)?;
        Ok(Self(u16::from_ne_bytes(reply.get(CTRL_ATTR_FAMILY_ID)?)))
    }

    /// Runs a command, and returns the attributes of its reply. They are empty if the command has no reply.
    pub(super) fn call(self, command: u8, attributes: &Attributes) -> Result<Attributes, Errno> {
        let socket = net::socket_with(
            AddressFamily::NETLINK,
            SocketType::RAW,
            SocketFlags::CLOEXEC,
            Some(net::netlink::GENERIC),
        )?;
        // The kernel runs the command during this call. A reply, if there is one, precedes the acknowledgement.
        net::send(
            &socket,
            &self.encode(command, attributes),
            SendFlags::empty(),
        )?;
        let mut buffer = [0; REPLY_BYTES_MAX];
        let (len, _) = retry_on_intr(|| net::recv(&socket, &mut buffer[..], RecvFlags::empty()))?;
        decode(&buffer[..len])
    }

    fn encode(self, command: u8, attributes: &Attributes) -> Vec<u8> {
        const SEQUENCE_AND_PORT: [u8; 8] = [0; 8];
        const VERSION: u8 = 1;
        let len = HEADER_BYTES + COMMAND_BYTES + attributes.0.len();
        let len = u32::try_from(len).expect("requests are short");
        let parts: [&[u8]; _] = [
            &len.to_ne_bytes(),
            &self.0.to_ne_bytes(),
            &(NLM_F_REQUEST | NLM_F_ACK).to_ne_bytes(),
            &SEQUENCE_AND_PORT,
            &[command, VERSION, 0, 0],
            &attributes.0,
        ];
        parts.concat()
    }
}

fn decode(message: &[u8]) -> Result<Attributes, Errno> {
    if u16::from_ne_bytes(field(message, 4)?) != NLMSG_ERROR {
        let attributes = message.get(HEADER_BYTES + COMMAND_BYTES..);
        return Ok(Attributes(attributes.ok_or(Errno::BADMSG)?.to_vec()));
    }
    match i32::from_ne_bytes(field(message, HEADER_BYTES)?) {
        0 => Ok(Attributes::default()),
        negated => Err(Errno::from_raw_os_error(-negated)),
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_running_kernel_finds_a_family_or_reports_that_it_is_missing() {
        assert_eq!(Family::named("nlctrl"), Ok(Family(GENL_ID_CTRL)));
        assert_eq!(Family::named("ublkstor-none"), Err(Errno::NOENT));
    }

    #[test]
    fn an_attribute_is_found_after_padded_ones_and_a_missing_one_is_an_error() {
        let attributes = Attributes::default().string(1, "five!").u64(2, 7).u32(3, 9);
        assert_eq!(attributes.get(3), Ok(9u32.to_ne_bytes()));
        assert_eq!(attributes.get::<4>(4), Err(Errno::BADMSG));
        assert_eq!(Attributes(vec![0; 8]).get::<4>(1), Err(Errno::BADMSG));
    }
}
