//! Parses sizes and durations with units, for flags and settings.

use std::time::Duration;

/// Parses a size: `64MiB`, `512KiB`, `2GiB`, or plain bytes.
///
/// # Errors
/// Fails on an invalid number, an unknown unit or overflow.
pub fn bytes(text: &str) -> Result<u64, String> {
    let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
    let unit: u64 = match text[digits.len()..].trim() {
        "" | "B" => 1,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        "TiB" => 1 << 40,
        other => return Err(format!("unit {other:?} is not one of B, KiB, MiB, GiB, TiB")),
    };
    let number: u64 = digits.parse().map_err(|_| "it is not a number of bytes".to_owned())?;
    number.checked_mul(unit).ok_or_else(|| "it is larger than 16 EiB".to_owned())
}

/// Parses a duration: `200ms`, `10s`, `5m`, `1h`, `7d`.
///
/// # Errors
/// Fails on an invalid number, an unknown unit or overflow.
pub fn duration(text: &str) -> Result<Duration, String> {
    let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
    let number: u64 = digits.parse().map_err(|_| "it is not a duration".to_owned())?;
    let millis = match text[digits.len()..].trim() {
        "ms" => 1,
        "s" => 1000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        other => return Err(format!("unit {other:?} is not one of ms, s, m, h, d")),
    };
    let millis = number.checked_mul(millis).ok_or("it is too long")?;
    Ok(Duration::from_millis(millis))
}
