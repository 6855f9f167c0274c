//! The fields of a certificate that rustls does not expose, and readable reasons for refusals.

use std::io;
use std::time::{Duration, SystemTime};

use jiff::civil::{DateTime, date};
use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError};
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Error, ASN1ErrorKind, ASN1Result, BERReader, Tag};

/// The attribute `commonName` (RFC 5280, A.1).
const COMMON_NAME: [u64; 4] = [2, 5, 4, 3];

/// The subject and the validity of a certificate. Verifying it is left to rustls.
pub(super) struct Certificate {
    pub(super) common_name: String,
    not_before: SystemTime,
    pub(super) not_after: SystemTime,
}

impl Certificate {
    /// Parses a certificate (RFC 5280, 4.1) and checks that it is valid now.
    pub(super) fn parse_current(der: &[u8]) -> Result<Self, String> {
        let certificate = Self::parse(der).ok_or("it is not an X.509 certificate")?;
        match SystemTime::now() {
            now if now > certificate.not_after => Err(validity("until", certificate.not_after)),
            now if now < certificate.not_before => Err(validity("from", certificate.not_before)),
            _ => Ok(certificate),
        }
    }

    pub(super) fn parse(der: &[u8]) -> Option<Self> {
        let parsed = yasna::parse_der(der, |r| {
            r.read_sequence(|r| {
                let certificate = Self::read(r.next())?;
                let (_algorithm, _signature) = (r.next().read_der()?, r.next().read_der()?);
                Ok(certificate)
            })
        });
        parsed.ok()
    }

    fn read(r: BERReader<'_, '_>) -> ASN1Result<Self> {
        r.read_sequence(|r| {
            let _version = r.read_optional(|r| r.read_tagged(Tag::context(0), |r| r.read_u8()))?;
            // Serial number, algorithm, issuer.
            for _ in 0..3 {
                r.next().read_der()?;
            }
            let (not_before, not_after) =
                r.next().read_sequence(|r| Ok((read_time(r.next())?, read_time(r.next())?)))?;
            let common_name = read_common_name(r.next())?;
            while r.read_optional(|r| r.read_der())?.is_some() {}
            Ok(Self { common_name, not_before, not_after })
        })
    }
}

/// Reads a time in either form of RFC 5280, 4.1.2.5. One before 1970 counts as that year's start.
fn read_time(r: BERReader<'_, '_>) -> ASN1Result<SystemTime> {
    let time = r.read_tagged_der()?;
    let century: &[u8] = match (time.tag(), time.value()) {
        (TAG_UTCTIME, [b'5'..=b'9', ..]) => b"19",
        (TAG_UTCTIME, _) => b"20",
        _ => b"",
    };
    let time = DateTime::strptime("%Y%m%d%H%M%SZ", [century, time.value()].concat())
        .map_err(|_| ASN1Error::new(ASN1ErrorKind::Invalid))?;
    let since = time.duration_since(date(1970, 1, 1).into());
    Ok(SystemTime::UNIX_EPOCH + Duration::try_from(since).unwrap_or_default())
}

/// Returns the last common name, as etcd does; empty if there is none.
fn read_common_name(r: BERReader<'_, '_>) -> ASN1Result<String> {
    let mut name = String::new();
    r.read_sequence_of(|r| {
        r.read_set_of(|r| {
            r.read_sequence(|r| {
                let (kind, value) = (r.next().read_oid()?, r.next().read_tagged_der()?);
                if kind.components()[..] == COMMON_NAME {
                    str::from_utf8(value.value()).unwrap_or_default().clone_into(&mut name);
                }
                Ok(())
            })
        })
    })?;
    Ok(name)
}

fn validity(bound: &str, at: SystemTime) -> String {
    let show =
        |at| jiff::Timestamp::try_from(at).unwrap_or(jiff::Timestamp::MAX).strftime("%F %T UTC");
    format!("valid {bound} {}, clock is {}", show(at), show(SystemTime::now()))
}

/// Returns why a certificate or a handshake was refused.
pub(super) fn reason(error: &rustls::Error) -> String {
    let at = |time: &UnixTime| SystemTime::UNIX_EPOCH + Duration::from_secs(time.as_secs());
    match error {
        rustls::Error::InvalidCertificate(error) => match error {
            CertificateError::ExpiredContext { not_after, .. } => validity("until", at(not_after)),
            CertificateError::NotValidYetContext { not_before, .. } => {
                validity("from", at(not_before))
            }
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                "it is not signed by an authority in ca.crt".to_owned()
            }
            // rustls has no variants for these errors of its verifier.
            CertificateError::Other(other) => match other.to_string().as_str() {
                "UnsupportedCertVersion" => {
                    "it has X.509 version 1: sign it with a subjectAltName \
                    (openssl x509 -req -extfile FILE)"
                        .to_owned()
                }
                "CaUsedAsEndEntity" => "it belongs to an authority (CA:TRUE): use a certificate \
                    that the authority signed"
                    .to_owned(),
                name => format!("it is not valid ({name})"),
            },
            other => other.to_string(),
        },
        rustls::Error::InconsistentKeys(_) => "it does not belong to tls.key".to_owned(),
        rustls::Error::AlertReceived(AlertDescription::CertificateExpired) => {
            "the other side refused tls.crt: it is not valid by the clock there".to_owned()
        }
        rustls::Error::AlertReceived(
            AlertDescription::UnknownCA | AlertDescription::DecryptError,
        ) => "the other side refused tls.crt: its ca.crt lacks the certificate's authority".into(),
        rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol) => {
            "this port serves another protocol: it may be the HTTP port".to_owned()
        }
        other => other.to_string(),
    }
}

/// Rewords an error of rustls and leaves others as they are.
pub(crate) fn explain(error: io::Error) -> io::Error {
    let text = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(inner @ rustls::Error::InvalidCertificate(_)) => {
            format!("certificate of the other side refused: {}", reason(inner))
        }
        Some(inner) => reason(inner),
        None => return error,
    };
    io::Error::new(error.kind(), text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_of_a_time_are_read() {
        let seconds = |der: &[u8]| {
            let time = yasna::parse_der(der, read_time).ok()?;
            time.duration_since(SystemTime::UNIX_EPOCH).ok().map(|it| it.as_secs())
        };
        assert_eq!(seconds(b"\x17\x0d991231235959Z"), Some(946_684_799));
        assert_eq!(seconds(b"\x17\x0d491231235959Z"), Some(2_524_607_999));
        assert_eq!(seconds(b"\x17\x0d500101000000Z"), Some(0));
        assert_eq!(seconds(b"\x18\x0f99991231235959Z"), Some(253_402_300_799));
        assert_eq!(seconds(b"\x17\x0d991331235959Z"), None);
    }

    #[test]
    fn fuzz_certificate() {
        let sample = include_bytes!("sample_certificate.der");
        atoll_fuzz::check_from([sample], |der| Certificate::parse(&der));
    }
}
