//! The encoding of cross-shard transaction replies. A reply's tag is its command's opcode.

use atoll_base::Revision;
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};

use super::{decode_results, encode_results};
use crate::command::PartKey;
use crate::command_codec::{COMMIT, DEPTH_MAX, FORGET, OUTCOME, PREPARE, RESOLVE};
use crate::reply::IntentReply;

impl IntentReply {
    pub(crate) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Prepared { revision, succeeded, results } => {
                w.u8(PREPARE).varint(revision.0).u8(u8::from(*succeeded));
                encode_results(results, w);
            }
            Self::Committed { revision, succeeded, results } => {
                w.u8(COMMIT).varint(revision.0).u8(u8::from(*succeeded));
                encode_results(results, w);
            }
            Self::Resolved { revision, had_intent } => {
                w.u8(RESOLVE).varint(revision.0).u8(u8::from(*had_intent));
            }
            Self::Outcome(None) => drop(w.u8(OUTCOME).u8(0)),
            Self::Outcome(Some(intents)) => {
                w.u8(OUTCOME).u8(1).list(intents, PartKey::encode);
            }
            Self::Forgotten => drop(w.u8(FORGET)),
        }
    }

    pub(crate) fn decode(tag: u8, r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match tag {
            PREPARE => Self::Prepared {
                revision: Revision(r.varint("reply revision")?),
                succeeded: r.bool("reply flag")?,
                results: decode_results(r, DEPTH_MAX)?,
            },
            COMMIT => Self::Committed {
                revision: Revision(r.varint("reply revision")?),
                succeeded: r.bool("reply flag")?,
                results: decode_results(r, DEPTH_MAX)?,
            },
            RESOLVE => Self::Resolved {
                revision: Revision(r.varint("reply revision")?),
                had_intent: r.bool("reply flag")?,
            },
            OUTCOME => Self::Outcome(
                r.bool("reply flag")?.then(|| r.list("part keys", PartKey::decode)).transpose()?,
            ),
            FORGET => Self::Forgotten,
            other => return Err(unknown("reply", other)),
        })
    }
}
