//! Recognizes cron lines that mean other days in other schedulers.

const VIXIE: &str = "it needs its day or its weekday here, but both in Vixie cron: for both, put + \
                     before the weekday; for either, write a range instead of *, such as 1-31/2";
const QUARTZ: &str = "weekday 1 is Monday here, but Sunday in Quartz: write names such as MON, \
                      FRI#2 or FRI#L";

/// Says why Vixie cron or Quartz would run the line on other days, if one would.
pub(super) fn ambiguity(expression: &str) -> Option<&'static str> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lines_with_other_days_elsewhere_are_ambiguous() {
        for line in ["0 9 */1 * MON", "0 9 1 * */1", "0 9 1-7 * */7"] {
            assert_eq!(ambiguity(line), Some(VIXIE), "{line}");
        }
        for line in ["0 0 9 ? * 2", "0 15 10 ? * 6L", "0 0 9 ? * MON,6#3"] {
            assert_eq!(ambiguity(line), Some(QUARTZ), "{line}");
        }
        for line in [
            "@daily",
            "0 9 * * 1-5",
            "0 9 1 * MON",
            "0 9 1-31/2 * MON",
            "0 9 */2 * +MON",
            "0 0 9 */2 * ?",
            "0 0 9 ? * FRI#2",
        ] {
            assert_eq!(ambiguity(line), None, "{line}");
        }
    }
}
