//! `certs`: creates a certificate authority (CA) for the cluster and issues certificates.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use atoll_transport::tls::{NODE_NAME, authority_expires_at};
use clap::{Args, Subcommand};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};

use super::exit::{Ended, Problem};
use super::output::show;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Validity of the CA certificate.
const AUTHORITY_DAYS: u32 = 3650;
/// Validity of node and user certificates.
const VALID_DAYS: u32 = 825;
const AUTHORITY_NAME: &str = "Atoll cluster authority";

/// `atoll certs`.
#[derive(Args)]
pub struct CertsArgs {
    #[command(subcommand)]
    command: CertsCommand,
}

#[derive(Subcommand)]
enum CertsCommand {
    /// Create or renew certificates, in one folder per node and user
    ///
    /// The first run creates a certificate authority (ca.crt, ca.key), and later runs reuse it.
    /// Copy each node's folder to that node and pass it as --tls-dir. Keep ca.key off the nodes.
    Create {
        /// Output folder
        folder: PathBuf,
        /// Host name or IP address of a node, as used by clients; may be repeated
        #[arg(long = "node", value_name = "HOST")]
        nodes: Vec<String>,
        /// Further name in each node's certificate, such as a load balancer's; may be repeated
        #[arg(long = "alt-name", value_name = "HOST", requires = "nodes")]
        alt_names: Vec<String>,
        /// User to issue a client certificate for; may be repeated
        #[arg(long = "user", value_name = "NAME")]
        users: Vec<String>,
    },
}

/// The subject of a certificate.
#[derive(Clone, Copy)]
enum Owner<'a> {
    /// A host and its further names.
    Node(&'a str, &'a [String]),
    User(&'a str),
}

impl CertsArgs {
    pub(crate) fn run(self) -> Result<Ended, Problem> {
        let CertsCommand::Create { folder, nodes, alt_names, users } = self.command;
        let owners: Vec<Owner<'_>> = nodes
            .iter()
            .map(|name| Owner::Node(name, &alt_names))
            .chain(users.iter().map(|name| Owner::User(name)))
            .collect();
        if owners.is_empty() {
            return Err(Problem::usage("specify at least one --node HOST or --user NAME"));
        }
        owners.iter().try_for_each(|owner| owner.check())?;
        let local = |error: io::Error| Problem::local("creation of certificates", &error);
        fs::create_dir_all(&folder).map_err(local)?;
        let authority = Authority::open(&folder)?;
        show!("{}: keep it off the nodes", folder.join("ca.key").display());
        for owner in owners {
            let until = authority.sign(&folder, owner)?;
            show!("{}: valid until {until}", folder.join(owner.name()).display());
        }
        Ok(Ended::Success)
    }
}

impl Owner<'_> {
    fn name(&self) -> &str {
        match self {
            Self::Node(name, _) | Self::User(name) => name,
        }
    }

    /// Checks that the name is safe to use as a folder name, and that hosts are well formed.
    fn check(&self) -> Result<(), Problem> {
        let name = self.name();
        let fits = |c: char| c.is_ascii_alphanumeric() || "-_.:@".contains(c);
        if name.is_empty() || name.len() > 128 || name.starts_with('.') || !name.chars().all(fits) {
            let text = format!(
                "\"{name}\" is not a valid name: use 1 to 128 letters, digits and - _ . : @, \
                 without a leading dot"
            );
            return Err(Problem::usage(text));
        }
        let Self::Node(host, alt_names) = self else { return Ok(()) };
        check_host(host)?;
        alt_names.iter().try_for_each(|name| check_host(name))
    }

    fn params(self) -> Result<CertificateParams, rcgen::Error> {
        let mut params = match self {
            Self::Node(host, alt_names) => {
                let names = [host, NODE_NAME, "localhost", "127.0.0.1", "::1"];
                let mut names = names.map(str::to_owned).to_vec();
                names.extend_from_slice(alt_names);
                names.dedup();
                let mut params = CertificateParams::new(names)?;
                params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
                params
            }
            Self::User(_) => CertificateParams::default(),
        };
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        Ok(valid_for(params, self.name(), VALID_DAYS))
    }
}

fn check_host(host: &str) -> Result<(), Problem> {
    let fits = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    let name = host.trim_prefix("*.");
    let mut labels = name.trim_suffix('.').split('.');
    if host.parse::<IpAddr>().is_ok() || labels.all(|it| !it.is_empty() && it.chars().all(fits)) {
        return Ok(());
    }
    Err(Problem::usage(format!(
        "\"{host}\" is not a host name or an IP address: give it without a port"
    )))
}

/// Sets the common name and the validity, backdated by a day to tolerate clock skew.
fn valid_for(mut params: CertificateParams, name: &str, days: u32) -> CertificateParams {
    let now = SystemTime::now();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = (now - DAY).into();
    params.not_after = (now + DAY * days).into();
    params
}

/// The certificate authority.
struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
}

impl Authority {
    /// Loads the CA from `folder`, or creates one.
    fn open(folder: &Path) -> Result<Self, Problem> {
        let (certificate_path, key_path) = (folder.join("ca.crt"), folder.join("ca.key"));
        let mut params = valid_for(CertificateParams::default(), AUTHORITY_NAME, AUTHORITY_DAYS);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        if certificate_path.exists() || key_path.exists() {
            let read = |path| atoll_text::read_file(path).map_err(Problem::file("reading", path));
            let (certificate, key) = (read(&certificate_path)?, read(&key_path)?);
            let key = KeyPair::from_pem(&key).map_err(|error| {
                Problem::local(format!("reading {}", key_path.display()), &error)
            })?;
            return Ok(Self { issuer: Issuer::new(params, key), certificate });
        }
        let failed = |error: rcgen::Error| Problem::local("creation of the authority", &error);
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = params.self_signed(&key).map_err(failed)?.pem();
        write(&key_path, &key.serialize_pem(), 0o600)?;
        write(&certificate_path, &certificate, 0o644)?;
        Ok(Self { issuer: Issuer::new(params, key), certificate })
    }

    /// Writes the certificate folder of `owner` and returns the expiry date.
    fn sign(&self, folder: &Path, owner: Owner<'_>) -> Result<String, Problem> {
        let what = format!("creation of a certificate for {}", owner.name());
        let failed = |error: rcgen::Error| Problem::local(&what, &error);
        let params = owner.params().map_err(failed)?;
        let key = KeyPair::generate().map_err(failed)?;
        let signed = params.signed_by(&key, &self.issuer).map_err(failed)?;
        let refused =
            |why| Problem::usage(format!("{} refused: {why}", folder.join("ca.crt").display()));
        // Verify before replacing any file.
        let authority_end =
            authority_expires_at(signed.pem().as_bytes(), self.certificate.as_bytes());
        let authority_end = authority_end.ok_or_else(|| {
            refused(
                "it was not created by this command, or does not belong to ca.key: issue \
                certificates with that authority's own tools, or use an empty folder"
                    .to_owned(),
            )
        })?;
        let date_of = |time| atoll_client::rfc3339(time)[.."2030-01-31".len()].to_owned();
        let date = date_of(authority_end);
        if authority_end < SystemTime::now() {
            return Err(refused(format!(
                "it expired on {date}: create a new one in an empty folder"
            )));
        }
        let until = match authority_end < params.not_after {
            true => format!("{date}, when its authority expires"),
            false => date_of(params.not_after.into()),
        };
        let own = folder.join(owner.name());
        fs::create_dir_all(&own).map_err(|error| Problem::local(&what, &error))?;
        write(&own.join("ca.crt"), &self.certificate, 0o644)?;
        write(&own.join("tls.key"), &key.serialize_pem(), 0o600)?;
        write(&own.join("tls.crt"), &signed.pem(), 0o644)?;
        Ok(until)
    }
}

/// Replaces a file atomically.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), Problem> {
    let new = path.with_extension("new");
    let written = || {
        let _ = fs::remove_file(&new);
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, path)
    };
    written().map_err(Problem::file("writing", path))
}
