//! The settings `job_buckets` and `backup_buckets`.

use std::str::FromStr;

use atoll_fs::objects::{SCHEME, join};

/// The folders in S3 that jobs or scheduled backups may use.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Buckets {
    /// The starts of allowed URLs, each up to a slash.
    prefixes: Vec<String>,
}

impl Buckets {
    /// The store refuses `..` in a URL, so its start decides.
    pub fn allows(&self, url: &str) -> bool {
        let folder = format!("{url}/");
        self.prefixes.iter().any(|prefix| folder.starts_with(prefix))
    }

    /// Checks a URL of a job.
    pub fn check(&self, url: &str) -> Result<(), String> {
        if self.allows(url) {
            return Ok(());
        }
        Err(format!("{url} is in no bucket or folder of the setting job_buckets"))
    }
}

impl FromStr for Buckets {
    type Err = String;

    fn from_str(list: &str) -> Result<Self, String> {
        let prefix = |entry: &str| match entry.trim_prefix(SCHEME) {
            "*" => Ok(SCHEME.to_owned()),
            name if name.contains(['*', '{', '}']) => Err(format!("{entry} has a wildcard")),
            name if !is_bucket(name.split('/').next().unwrap_or_default()) => {
                Err(format!("{entry} names no bucket"))
            }
            name => Ok(join(&format!("{SCHEME}{name}"), "")),
        };
        let entries = list.split(',').map(str::trim).filter(|entry| !entry.is_empty());
        Ok(Self { prefixes: entries.map(prefix).collect::<Result<_, _>>()? })
    }
}

fn is_bucket(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_allowed_only_inside_an_entry() {
        let buckets: Buckets = "logs, s3://lake/team/".parse().unwrap();
        for url in ["s3://logs", "s3://logs/a/*.gz", "s3://lake/team", "s3://lake/team/x"] {
            assert_eq!(buckets.check(url), Ok(()));
        }
        for url in ["s3://logs2/a", "s3://logs{,2}/a", "s3://lake", "s3://lake/team2/x"] {
            assert!(buckets.check(url).is_err(), "{url}");
        }
        assert!(Buckets::default().check("s3://logs/a").is_err());
        assert_eq!("*".parse::<Buckets>().unwrap().check("s3://logs/a"), Ok(()));
        assert!(
            ["logs-*", "s3://", "/data", "a b"].iter().all(|it| it.parse::<Buckets>().is_err())
        );
    }
}
