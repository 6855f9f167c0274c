//! What `stream schedule` says about a cron line, so that its author sees which days it means.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

const VIXIE: &str = "this line runs when its day or its weekday matches; Vixie cron needs both if \
                     one begins with *: for that, put + before the weekday";
const QUARTZ: &str = "weekday 1 is Monday here, but Sunday in Quartz: write names such as MON, \
                      FRI#2 or FRI#L";

/// A note if Vixie cron or Quartz would run the line on other days.
pub(crate) fn dialect_note(expression: &str) -> Option<&'static str> {
    let fields: Vec<_> = expression.split_whitespace().collect();
    let [.., day, _, weekday] = fields[..] else { return None };
    // The number after a `/` or `#` is no weekday.
    let mut weekdays = weekday.split(',').filter_map(|part| part.split(['/', '#']).next());
    if day == "?" && weekdays.any(|it| it.bytes().any(|byte| byte.is_ascii_digit())) {
        return Some(QUARTZ);
    }
    let is_given = |field: &str| !matches!(field.split(',').next(), Some("*" | "?"));
    let either_matches = is_given(day) && is_given(weekday) && !weekday.starts_with('+');
    (either_matches && (day.starts_with('*') || weekday.starts_with('*'))).then_some(VIXIE)
}

/// The weekday of a time in RFC 3339, at that time's own offset.
pub(crate) fn weekday(time: &str) -> Option<String> {
    OffsetDateTime::parse(time, &Rfc3339).ok().map(|it| it.weekday().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lines_with_other_days_elsewhere_get_a_note() {
        for line in ["0 9 */1 * MON", "0 9 1 * */1", "0 9 1-7 * */7"] {
            assert_eq!(dialect_note(line), Some(VIXIE), "{line}");
        }
        for line in ["0 0 9 ? * 2", "0 15 10 ? * 6L", "0 0 9 ? * MON,6#3"] {
            assert_eq!(dialect_note(line), Some(QUARTZ), "{line}");
        }
        for line in [
            "@daily",
            "0 9 * * 1-5",
            "0 9 1 * MON",
            "0 9 */2 * +MON",
            "0 0 9 */2 * ?",
            "0 0 9 ? * FRI#2",
        ] {
            assert_eq!(dialect_note(line), None, "{line}");
        }
    }

    #[test]
    fn weekday_is_the_local_one() {
        assert_eq!(weekday("2027-01-04T00:30:00+13:00").as_deref(), Some("Monday"));
    }
}
