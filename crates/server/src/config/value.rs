//! Parsers for the values of settings.

/// Why a value is invalid. The caller adds the setting and its source.
pub(crate) type Bad = String;

/// Parses a boolean in any common spelling.
pub(super) fn switch(text: &str) -> Result<bool, Bad> {
    match text {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err("it is neither true nor false".to_owned()),
    }
}

/// Parses an integer in `low..=high`.
pub(super) fn number(text: &str, low: u64, high: u64) -> Result<u64, Bad> {
    let number: u64 = text.parse().map_err(|_| "it is not a whole number".to_owned())?;
    within(number, low, high).map_err(|()| format!("it is not in {low}..={high}"))
}

/// Returns `value` if it is in `low..=high`.
pub(super) fn within<T: PartialOrd>(value: T, low: T, high: T) -> Result<T, ()> {
    if value < low || value > high { Err(()) } else { Ok(value) }
}

/// Validates `host:port`. `:port` means `127.0.0.1:port`.
pub(super) fn address(text: &str) -> Result<String, Bad> {
    let text = match text.strip_prefix(':') {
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
