//! Exact decimal numbers, for `sum`.

use std::fmt;

/// Digits that always fit, and the most digits after the point.
pub(crate) const DIGITS_MAX: u8 = 38;
/// Signs that separate thousands and never mark decimals: spaces and apostrophes.
pub(crate) const GROUP_SIGNS: [char; 6] = [' ', '\u{a0}', '\u{2009}', '\u{202f}', '\'', '\u{2019}'];

/// The number `units / 10^scale`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Decimal {
    pub(crate) units: i128,
    pub(crate) scale: u8,
}

impl Decimal {
    /// Parses `12`, `-0.50` or `1.5E+3`. Spaces around it are ignored.
    pub(crate) fn parse(value: &[u8]) -> Result<Self, String> {
        let refuse = |why: &str| {
            let shown = String::from_utf8_lossy(&value[..value.len().min(60)]);
            format!("the value {shown:?} {why}")
        };
        let text = std::str::from_utf8(value).unwrap_or_default().trim();
        let (number, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let unsigned = number.trim_prefix(['+', '-', '\u{2212}']);
        let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
        let digits = || whole.bytes().chain(fraction.bytes());
        let is_number = digits().next().is_some() && digits().all(|byte| byte.is_ascii_digit());
        let Some(exponent) = exponent.parse::<i32>().ok().filter(|_| is_number) else {
            let is_grouped = text.contains(',') && text.ends_with(|c: char| c.is_ascii_digit());
            let is_digits =
                |part: &str| !part.is_empty() && part.bytes().all(|it| it.is_ascii_digit());
            let mut groups = unsigned.split(|sign| sign == '.' || GROUP_SIGNS.contains(&sign));
            return Err(refuse(match is_grouped {
                true => {
                    "has a comma, which may mark decimals or thousands: write it like 1234.5, or \
                         read a table with --decimal comma or --decimal point"
                }
                false if number == text && groups.all(is_digits) => {
                    "is not a number like 12 or -1234.5: if it groups thousands, read a table with \
                     --decimal comma or --decimal point"
                }
                false => "is not a number like 12 or -1234.5",
            }));
        };
        let exact = || {
            let add =
                |units: i128, digit: u8| units.checked_mul(10)?.checked_add((digit - b'0').into());
            let scale = fraction.len() as i64 - i64::from(exponent);
            let units = shifted(digits().try_fold(0, add)?, (-scale).max(0).try_into().ok()?)?;
            let scale = u8::try_from(scale.max(0)).ok().filter(|scale| *scale <= DIGITS_MAX)?;
            let is_negative = number.starts_with(['-', '\u{2212}']);
            Some(Self { units: if is_negative { -units } else { units }, scale })
        };
        exact().ok_or_else(|| refuse(&format!("has more than {DIGITS_MAX} digits")))
    }

    /// The sum, with the larger scale. `None` if it has too many digits.
    pub(crate) fn checked_add(self, other: Self) -> Option<Self> {
        let scale = self.scale.max(other.scale);
        let units = |it: Self| shifted(it.units, scale - it.scale);
        Some(Self { units: units(self)?.checked_add(units(other)?)?, scale })
    }

    /// The value in a map result.
    pub(crate) fn encode(self) -> [u8; 17] {
        let mut bytes = [self.scale; 17];
        bytes[..16].copy_from_slice(&self.units.to_le_bytes());
        bytes
    }

    /// Reads the value in a map result, which may also be an integer of 8 bytes.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        match bytes.split_first_chunk() {
            Some((units, &[scale])) => Some(Self { units: i128::from_le_bytes(*units), scale }),
            _ => Some(Self { units: i64::from_le_bytes(bytes.try_into().ok()?).into(), scale: 0 }),
        }
    }
}

fn shifted(units: i128, digits: u8) -> Option<i128> {
    if digits == 0 { Some(units) } else { units.checked_mul(10_i128.checked_pow(digits.into())?) }
}

impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scale = usize::from(self.scale);
        if scale == 0 {
            return self.units.fmt(f);
        }
        let digits = format!("{:0width$}", self.units.unsigned_abs(), width = scale + 1);
        let (whole, fraction) = digits.split_at(digits.len() - scale);
        write!(f, "{}{whole}.{fraction}", if self.units < 0 { "-" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_read_exactly_or_refused() {
        let read = |text: &str| Decimal::parse(text.as_bytes()).map(|it| it.to_string());
        for (text, shown) in [
            (" +007 ", "7"),
            ("-.050", "-0.050"),
            ("\u{2212}3.", "-3"),
            ("1.5E+3", "1500"),
            ("25e-4", "0.0025"),
            ("1234.500000000000000000", "1234.500000000000000000"),
        ] {
            assert_eq!(read(text).unwrap(), shown);
        }
        for text in ["", ".", "-", "--1", "1.2.3", "1e", "NaN", "$5", "1 000", "0x10"] {
            assert!(read(text).unwrap_err().contains("is not a number"), "{text}");
        }
        for text in ["1e39", "1e-39", "1e-2147483648", &"9".repeat(39)] {
            assert!(read(text).unwrap_err().contains("more than 38 digits"), "{text}");
        }
        assert!(read("1,234").unwrap_err().contains("decimals or thousands"));
    }

    #[test]
    fn totals_have_golden_bytes() {
        let (total, bytes) =
            (Decimal { units: 258, scale: 2 }, b"\x02\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x02");
        assert_eq!((&total.encode(), Decimal::decode(bytes)), (bytes, Some(total)));
        assert_eq!(Decimal::decode(&[0xff; 8]), Some(Decimal { units: -1, scale: 0 }));
        assert_eq!(Decimal::decode(&[0; 9]), None);
    }

    #[test]
    fn fuzz_decimal() {
        atoll_fuzz::check_from(["-12.50", "1e3", "+.5E-2"], |bytes| Decimal::parse(&bytes));
        atoll_fuzz::check(|bytes| Decimal::decode(&bytes));
    }
}
