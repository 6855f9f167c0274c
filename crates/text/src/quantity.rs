//! Parses sizes and durations with units, for flags and settings.
//!
//! The libraries `bytesize` and `humantime` guess where these refuse: they read `0.5` as 0 bytes,
//! `1.000MiB` as 1 MiB, and `1M` as a month.

use std::time::Duration;

/// Parses a size: `64MiB`, `512 kib`, `1.5Gi`, or plain bytes. `MB` and the like are refused,
/// because programs differ on what they mean.
///
/// # Errors
/// Fails on an invalid number, an unknown unit or overflow.
pub fn bytes(text: &str) -> Result<u64, String> {
    let (number, unit) = split_number(text.trim());
    if number.is_empty() || unit.contains(|c: char| c.is_ascii_digit()) {
        return Err("it is not a number of bytes".to_owned());
    }
    let factor: u64 = match unit.to_ascii_lowercase().as_str() {
        "" | "b" | "bytes" => 1,
        "kib" | "ki" => 1 << 10,
        "mib" | "mi" => 1 << 20,
        "gib" | "gi" => 1 << 30,
        "tib" | "ti" => 1 << 40,
        _ => return Err(format!("unit {unit:?} is not one of B, KiB, MiB, GiB, TiB")),
    };
    multiply(number, factor, "bytes")?.ok_or_else(|| "it is larger than 16 EiB".to_owned())
}

/// Parses the time in a flag of a client command: a [`duration`], or a number of seconds.
///
/// # Errors
/// As [`duration`]; also for a negative number.
pub fn time(text: &str) -> Result<Duration, String> {
    let parsed = match text.trim().parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds)
            .map(|time| time.min(Duration::from_millis(u64::MAX)))
            .map_err(|_| "it is negative or too long".to_owned()),
        Err(_) => duration(text),
    };
    parsed.map_err(|why| format!("{why}; write a time like 500ms, 30s, 5m, 12h or 7d"))
}

/// Parses a duration: `200ms`, `10s`, `1.5h`, `7d`, `1m30s`, `5 minutes`.
///
/// # Errors
/// Fails on an invalid number, an unknown unit or overflow.
pub fn duration(text: &str) -> Result<Duration, String> {
    let (mut rest, mut millis) = (text.trim(), 0_u64);
    loop {
        let (number, after) = split_number(rest);
        let (unit, after) =
            after.split_at(after.find(|c: char| c.is_ascii_digit()).unwrap_or(after.len()));
        if number.is_empty() {
            return Err("it is not a duration".to_owned());
        }
        let unit = unit.trim_end();
        let factor = match unit.to_ascii_lowercase().as_str() {
            "ms" | "msec" | "millisecond" | "milliseconds" => 1,
            "s" | "sec" | "secs" | "second" | "seconds" => 1000,
            // Elsewhere `M` is a month.
            "m" | "min" | "mins" | "minute" | "minutes" if unit != "M" => 60_000,
            "h" | "hr" | "hour" | "hours" => 3_600_000,
            "d" | "day" | "days" => 86_400_000,
            _ => return Err(format!("unit {unit:?} is not one of ms, s, m, h, d")),
        };
        let part = multiply(number, factor, "milliseconds")?;
        millis = part.and_then(|part| millis.checked_add(part)).ok_or("it is too long")?;
        if after.is_empty() {
            return Ok(Duration::from_millis(millis));
        }
        rest = after;
    }
}

fn split_number(text: &str) -> (&str, &str) {
    let text = text.trim_prefix('+');
    let rest = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.' || c == '_');
    (&text[..text.len() - rest.len()], rest.trim_start())
}

/// `number` times `factor`, which must be a whole number of `units`. `None` if it is too large.
fn multiply(number: &str, factor: u64, units: &str) -> Result<Option<u64>, String> {
    let refuse = || format!("it is not a whole number of {units}");
    let number = number.replace('_', "");
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
    // Many countries write a thousand as 1.000.
    if fraction == "000" {
        return Err(format!("{number} may have decimals or thousands: leave out the point"));
    }
    let digits: u64 = format!("{whole}{fraction}").parse().map_err(|_| refuse())?;
    let divisor = 10_u128.checked_pow(fraction.len() as u32).ok_or_else(refuse)?;
    let product = u128::from(digits) * u128::from(factor);
    if !product.is_multiple_of(divisor) {
        return Err(refuse());
    }
    Ok((product / divisor).try_into().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_spellings_are_read_and_unclear_ones_refused() {
        for text in ["1536MiB", " 1536 mib ", "1.5Gi", "1_610_612_736"] {
            assert_eq!(bytes(text), Ok(3 << 29), "{text}");
        }
        for text in ["", "MiB", "-1", "1,5GiB", "1.5", "1.000MiB", "64MB", "1G", "99999999TiB"] {
            assert!(bytes(text).is_err(), "{text}");
        }
        for text in ["90s", "1m30s", "1 min 30 sec", "1.5 Minutes", "90000ms"] {
            assert_eq!(duration(text), Ok(Duration::from_secs(90)), "{text}");
        }
        for text in ["", "90", "1m30", "-1s", "1M", "1,5s", "0.5ms", "1.2.3s", "999999999999d"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_time_without_a_unit_is_in_seconds() {
        for text in ["1.5", "1.500", "15e-1", "1500ms"] {
            assert_eq!(time(text), Ok(Duration::from_millis(1500)), "{text}");
        }
        for text in ["", "-1", "inf", "nan", "1e30", "1m30"] {
            assert!(time(text).unwrap_err().contains("30s"), "{text}");
        }
    }

    #[test]
    fn fuzz_quantities() {
        atoll_fuzz::check_text(&["1.5GiB", "10 kB"], bytes);
        atoll_fuzz::check_text(&["1.5s", "20ms", "3d"], duration);
        atoll_fuzz::check_text(&["1.5", "1e3", "3d"], time);
    }
}
