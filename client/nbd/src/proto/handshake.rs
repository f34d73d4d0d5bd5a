//! The fixed newstyle handshake: the greeting, the client's flags, and options until one selects an export.

use super::{Fields, Geometry, Terms, Violation, gather};
use crate::limits::{BLOCK_BYTES, OPTION_BYTES_MAX, REQUEST_BYTES_MAX};

pub(crate) const GREETING: &[u8] = b"NBDMAGICIHAVEOPT\0\x03";
pub(crate) const OPTION_MAGIC: u64 = u64::from_be_bytes(*b"IHAVEOPT");
pub(crate) const REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
const OPTION_HEADER_BYTES: usize = 16;

const CLIENT_FIXED_NEWSTYLE: u32 = 1;
const CLIENT_NO_ZEROES: u32 = 2;

pub(crate) const OPT_EXPORT_NAME: u32 = 1;
pub(crate) const OPT_ABORT: u32 = 2;
pub(crate) const OPT_LIST: u32 = 3;
pub(crate) const OPT_INFO: u32 = 6;
pub(crate) const OPT_GO: u32 = 7;
pub(crate) const OPT_STRUCTURED_REPLY: u32 = 8;
pub(crate) const OPT_LIST_META_CONTEXT: u32 = 9;
pub(crate) const OPT_SET_META_CONTEXT: u32 = 10;

pub(crate) const REP_ACK: u32 = 1;
pub(crate) const REP_SERVER: u32 = 2;
pub(crate) const REP_INFO: u32 = 3;
pub(crate) const REP_META_CONTEXT: u32 = 4;
pub(crate) const REP_ERR_UNSUP: u32 = 1 << 31 | 1;
pub(crate) const REP_ERR_POLICY: u32 = 1 << 31 | 2;
pub(crate) const REP_ERR_INVALID: u32 = 1 << 31 | 3;
pub(crate) const REP_ERR_UNKNOWN: u32 = 1 << 31 | 6;

const INFO_EXPORT: u16 = 0;
const INFO_BLOCK_SIZE: u16 = 3;

const FLAG_HAS_FLAGS: u16 = 1 << 0;
const FLAG_READ_ONLY: u16 = 1 << 1;
const FLAG_SEND_FLUSH: u16 = 1 << 2;
const FLAG_SEND_FUA: u16 = 1 << 3;
const FLAG_SEND_TRIM: u16 = 1 << 5;
const FLAG_SEND_WRITE_ZEROES: u16 = 1 << 6;
const FLAG_CAN_MULTI_CONN: u16 = 1 << 8;

pub(crate) const ALLOCATION_CONTEXT: &[u8] = b"base:allocation";
pub(crate) const ALLOCATION_CONTEXT_ID: u32 = 1;

/// The exports that a connection can reach.
pub(crate) trait Directory {
    fn names(&self) -> Vec<String>;

    /// Returns whether the export belongs to the server of another reactor.
    fn is_elsewhere(&mut self, name: &[u8]) -> bool;

    fn describe(&self, name: &[u8]) -> Option<Geometry>;

    /// Connects the client to an export that exists. The error is a message for the client's user.
    fn join(&mut self, name: &[u8]) -> Result<(), String>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Negotiating,
    /// The client has joined an export, and requests follow.
    Agreed(Terms),
    /// The option names an export of another server. It is not answered, and the next call handles it again.
    Elsewhere,
    /// The client has ended the handshake without an export.
    Aborted,
}

/// An error reply to an option: its type, and a message for the client's user.
struct Refusal(u32, String);

impl Refusal {
    fn malformed() -> Self {
        Self(REP_ERR_INVALID, "the option is malformed".to_owned())
    }
}

/// Encodes the replies to one option.
struct Replies<'a> {
    option: u32,
    out: &'a mut Vec<u8>,
}

impl Replies<'_> {
    fn push(&mut self, kind: u32, fields: &[&[u8]]) {
        let data = fields.concat();
        self.out.extend(REPLY_MAGIC.to_be_bytes());
        self.out.extend(self.option.to_be_bytes());
        self.out.extend(kind.to_be_bytes());
        self.out.extend(len_of(&data));
        self.out.extend(data);
    }
}

#[derive(Debug, Default)]
pub(crate) struct Handshake {
    /// The part of the next message that has arrived.
    message: Vec<u8>,
    /// `message` is a complete option that was left for another server.
    is_deferred: bool,
    client_flags: Option<u32>,
    structured_replies: bool,
    /// The export for which the client has selected `base:allocation`.
    allocation_of: Option<Vec<u8>>,
}

impl Handshake {
    /// Returns whether an option is waiting for its answer, so that [`Self::receive`] needs no further input.
    pub(crate) const fn has_deferred_option(&self) -> bool {
        self.is_deferred
    }

    /// Consumes `input` up to the end of one message at most, and appends the replies to `out`.
    pub(crate) fn receive(
        &mut self,
        input: &mut &[u8],
        exports: &mut dyn Directory,
        out: &mut Vec<u8>,
    ) -> Result<Progress, Violation> {
        let Some(client_flags) = self.client_flags else {
            return self.receive_flags(input).map(|()| Progress::Negotiating);
        };
        if !gather(&mut self.message, input, OPTION_HEADER_BYTES) {
            return Ok(Progress::Negotiating);
        }
        let mut header = Fields(&self.message);
        let (Some(magic), Some(option), Some(len)) = (header.u64(), header.u32(), header.u32())
        else {
            unreachable!("the header is complete")
        };
        if magic != OPTION_MAGIC {
            return Err(Violation::Magic(magic));
        }
        if len > OPTION_BYTES_MAX {
            return Err(Violation::OptionTooLong(len));
        }
        if !gather(&mut self.message, input, OPTION_HEADER_BYTES + len as usize) {
            return Ok(Progress::Negotiating);
        }
        let name = export_named_by(option, &self.message[OPTION_HEADER_BYTES..]);
        self.is_deferred = name.is_some_and(|name| exports.is_elsewhere(name));
        if self.is_deferred {
            return Ok(Progress::Elsewhere);
        }
        let message = std::mem::take(&mut self.message);
        let data = &message[OPTION_HEADER_BYTES..];
        if option == OPT_EXPORT_NAME {
            return self.export_name(data, client_flags, exports, out);
        }
        let mut replies = Replies { option, out };
        match self.answer(data, exports, &mut replies) {
            Ok(progress) => {
                replies.push(REP_ACK, &[]);
                Ok(progress)
            }
            Err(Refusal(kind, message)) => {
                replies.push(kind, &[message.as_bytes()]);
                Ok(Progress::Negotiating)
            }
        }
    }

    fn receive_flags(&mut self, input: &mut &[u8]) -> Result<(), Violation> {
        if gather(&mut self.message, input, 4) {
            let flags = Fields(&std::mem::take(&mut self.message)).u32();
            let flags = flags.expect("four bytes have arrived");
            if flags & !CLIENT_NO_ZEROES != CLIENT_FIXED_NEWSTYLE {
                return Err(Violation::ClientFlags(flags));
            }
            self.client_flags = Some(flags);
        }
        Ok(())
    }

    /// Handles an option and encodes its replies, except for the final acknowledgement or error.
    fn answer(
        &mut self,
        data: &[u8],
        exports: &mut dyn Directory,
        replies: &mut Replies<'_>,
    ) -> Result<Progress, Refusal> {
        match replies.option {
            OPT_ABORT => return Ok(Progress::Aborted),
            OPT_INFO | OPT_GO => return self.info(data, exports, replies),
            OPT_LIST | OPT_STRUCTURED_REPLY if !data.is_empty() => return Err(Refusal::malformed()),
            OPT_LIST => {
                for name in exports.names().iter().map(String::as_bytes) {
                    replies.push(REP_SERVER, &[&len_of(name), name]);
                }
            }
            OPT_STRUCTURED_REPLY => self.structured_replies = true,
            OPT_LIST_META_CONTEXT | OPT_SET_META_CONTEXT => {
                self.meta_context(data, exports, replies)?
            }
            other => {
                return Err(Refusal(
                    REP_ERR_UNSUP,
                    format!("option {other} is not supported"),
                ));
            }
        }
        Ok(Progress::Negotiating)
    }

    /// Handles `NBD_OPT_INFO` and `NBD_OPT_GO`. The block sizes are always sent, even if the client has not asked for
    /// them.
    fn info(
        &self,
        data: &[u8],
        exports: &mut dyn Directory,
        replies: &mut Replies<'_>,
    ) -> Result<Progress, Refusal> {
        let mut fields = Fields(data);
        let parsed = fields.string().zip(fields.u16());
        let parsed = parsed.filter(|(_, count)| fields.0.len() == 2 * usize::from(*count));
        let (name, _) = parsed.ok_or_else(Refusal::malformed)?;
        let geometry = describe(exports, name)?;
        let mut progress = Progress::Negotiating;
        if replies.option == OPT_GO {
            exports
                .join(name)
                .map_err(|reason| Refusal(REP_ERR_POLICY, reason))?;
            progress = self.agree(name, geometry);
        }
        replies.push(
            REP_INFO,
            &[&INFO_EXPORT.to_be_bytes(), &size_and_flags(geometry)],
        );
        let sizes = [geometry.sector_bytes, BLOCK_BYTES, REQUEST_BYTES_MAX].map(u32::to_be_bytes);
        replies.push(
            REP_INFO,
            &[&INFO_BLOCK_SIZE.to_be_bytes(), sizes.as_flattened()],
        );
        Ok(progress)
    }

    fn export_name(
        &self,
        name: &[u8],
        client_flags: u32,
        exports: &mut dyn Directory,
        out: &mut Vec<u8>,
    ) -> Result<Progress, Violation> {
        let geometry = describe(exports, name)
            .map_err(|Refusal(_, reason)| Violation::ExportRefused(reason))?;
        exports.join(name).map_err(Violation::ExportRefused)?;
        out.extend(size_and_flags(geometry));
        if client_flags & CLIENT_NO_ZEROES == 0 {
            out.extend([0; 124]);
        }
        Ok(self.agree(name, geometry))
    }

    fn meta_context(
        &mut self,
        data: &[u8],
        exports: &dyn Directory,
        replies: &mut Replies<'_>,
    ) -> Result<(), Refusal> {
        let selects = replies.option == OPT_SET_META_CONTEXT;
        if selects {
            self.allocation_of = None;
            if !self.structured_replies {
                return Err(Refusal(
                    REP_ERR_INVALID,
                    "negotiate structured replies first".to_owned(),
                ));
            }
        }
        let (name, queries) = parse_queries(data).ok_or_else(Refusal::malformed)?;
        describe(exports, name)?;
        let lists_all = !selects && (queries.is_empty() || queries.contains(&&b"base:"[..]));
        if lists_all || queries.contains(&ALLOCATION_CONTEXT) {
            let id = if selects { ALLOCATION_CONTEXT_ID } else { 0 };
            replies.push(REP_META_CONTEXT, &[&id.to_be_bytes(), ALLOCATION_CONTEXT]);
            if selects {
                self.allocation_of = Some(name.to_vec());
            }
        }
        Ok(())
    }

    fn agree(&self, name: &[u8], geometry: Geometry) -> Progress {
        Progress::Agreed(Terms {
            geometry,
            structured_replies: self.structured_replies,
            block_status: self.allocation_of.as_deref() == Some(name),
        })
    }
}

/// Returns the name of the export that an option refers to, if there is one.
fn export_named_by(option: u32, data: &[u8]) -> Option<&[u8]> {
    match option {
        OPT_EXPORT_NAME => Some(data),
        OPT_INFO | OPT_GO | OPT_LIST_META_CONTEXT | OPT_SET_META_CONTEXT => Fields(data).string(),
        _ => None,
    }
}

fn describe(exports: &dyn Directory, name: &[u8]) -> Result<Geometry, Refusal> {
    exports.describe(name).ok_or_else(|| {
        let shown = name[..name.len().min(128)].escape_ascii();
        let reason = format!(
            "no volume \"{shown}\" is exported at this address; see `ubsctl volume explain NAME`"
        );
        Refusal(REP_ERR_UNKNOWN, reason)
    })
}

/// Parses the export's name and the queries of a meta context option.
fn parse_queries(data: &[u8]) -> Option<(&[u8], Vec<&[u8]>)> {
    let mut fields = Fields(data);
    let (name, count) = (fields.string()?, fields.u32()?);
    let queries = (0..count).map(|_| fields.string()).collect::<Option<_>>()?;
    fields.0.is_empty().then_some((name, queries))
}

fn size_and_flags(geometry: Geometry) -> Vec<u8> {
    let flags = transmission_flags(geometry).to_be_bytes();
    [&geometry.size_bytes.to_be_bytes()[..], &flags].concat()
}

pub(crate) const fn transmission_flags(geometry: Geometry) -> u16 {
    let mut flags = FLAG_HAS_FLAGS | FLAG_SEND_FLUSH | FLAG_SEND_FUA;
    flags |= if geometry.read_only {
        FLAG_READ_ONLY
    } else {
        FLAG_SEND_TRIM | FLAG_SEND_WRITE_ZEROES
    };
    if geometry.multi_conn {
        flags |= FLAG_CAN_MULTI_CONN;
    }
    flags
}

fn len_of(bytes: &[u8]) -> [u8; 4] {
    u32::try_from(bytes.len())
        .expect("replies are short")
        .to_be_bytes()
}
