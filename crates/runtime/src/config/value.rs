//! Parsers for the values of settings.

use std::path::PathBuf;

use tracing_subscriber::filter::{LevelFilter, Targets};

/// Why a value is invalid. The caller adds the setting and its source.
pub(crate) type Bad = String;

/// Parses a boolean in any common spelling.
pub(super) fn switch(text: &str) -> Result<bool, Bad> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err("it is neither true nor false".to_owned()),
    }
}

/// Parses an integer in `low..=high`.
pub(super) fn number(text: &str, low: u64, high: u64) -> Result<u64, Bad> {
    let number: u64 =
        text.trim().replace('_', "").parse().map_err(|_| "it is not a whole number".to_owned())?;
    within(number, low, high).map_err(|()| format!("it is not in {low}..={high}"))
}

/// Returns `value` if it is in `low..=high`.
pub(super) fn within<T: PartialOrd>(value: T, low: T, high: T) -> Result<T, ()> {
    if value < low || value > high { Err(()) } else { Ok(value) }
}

/// Validates `host:port`. `:port` and `port` mean `127.0.0.1:port`.
pub(super) fn address(text: &str) -> Result<String, Bad> {
    let text = text.trim();
    if let Some((scheme, _)) = text.split_once("://") {
        return Err(format!("an address has no {scheme}://"));
    }
    let text = match text.strip_prefix(':').or(text.parse::<u16>().is_ok().then_some(text)) {
        Some(port) => format!("127.0.0.1:{port}"),
        None => text.to_owned(),
    };
    let (host, port) = text.rsplit_once(':').ok_or("it has no port")?;
    port.parse::<u16>().map_err(|_| format!("{port:?} is not a port"))?;
    if host.is_empty() || (host.contains(':') && !host.starts_with('[')) {
        return Err("an IPv6 host needs brackets, as in [::1]:7400".to_owned());
    }
    Ok(text)
}

/// Parses a level or a filter, and returns it as the logger expects it.
pub(super) fn log_filter(text: &str) -> Result<String, Bad> {
    // In a filter any other word names a module. Alone, it turns off the log of all others.
    const CRATES: [&str; 8] = ["atoll", "axum", "fjall", "h2", "hyper", "rustls", "tonic", "tower"];
    let level = |word: &str| match word.trim().to_ascii_lowercase().as_str() {
        "warning" => Some("warn".to_owned()),
        "err" | "fatal" | "critical" => Some("error".to_owned()),
        "information" | "notice" => Some("info".to_owned()),
        "none" => Some("off".to_owned()),
        word => word.parse::<LevelFilter>().ok().map(|_| word.to_owned()),
    };
    let has_level = text
        .split(',')
        .filter_map(|part| part.rsplit('=').next())
        .any(|word| !word.is_empty() && level(word).is_some());
    let directive = |part: &str| {
        let is_module =
            has_level || CRATES.contains(&part) || part.contains(['_', ':']) && !part.contains(' ');
        match part.split_once('=') {
            Some((target, word)) => level(word).map(|level| format!("{}={level}", target.trim())),
            None => level(part).or(is_module.then(|| part.to_owned())),
        }
        .ok_or_else(|| format!("{part:?} names no level"))
    };
    let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
    let filter = parts.map(directive).collect::<Result<Vec<_>, _>>()?.join(",");
    filter.parse::<Targets>().map_err(|error| error.to_string())?;
    Ok(filter)
}

/// Accepts an existing folder or an empty string.
pub(super) fn folder(text: &str) -> Result<std::path::PathBuf, Bad> {
    if !text.is_empty() {
        std::fs::metadata(text).map_err(|error| error.to_string())?;
    }
    Ok(text.into())
}

/// Validates a DNS name and converts it to lower case. Rejects IP addresses.
pub(super) fn dns_name(text: &str) -> Result<String, Bad> {
    let is_valid = text.contains(|c: char| c.is_ascii_alphabetic())
        && text.split('.').all(|label| {
            label.starts_with(|c: char| c.is_ascii_alphanumeric())
                && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
        });
    if is_valid { Ok(text.to_ascii_lowercase()) } else { Err("it is not a DNS name".into()) }
}

/// Parses absolute paths that are separated by commas.
pub(super) fn folders(list: &str) -> Result<Vec<PathBuf>, Bad> {
    let folder = |path: &str| match path.starts_with('/') {
        true => Ok(PathBuf::from(path)),
        false => Err(format!("{path} is relative")),
    };
    list.split(',').map(str::trim).filter(|path| !path.is_empty()).map(folder).collect()
}
