//! Durations and sizes in flags and settings, as a plain number or with a unit, and places in the log.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytesize::ByteSize;
use jiff::{Span, SpanRelativeTo, Timestamp};

use crate::node::recover::LogPoint;

/// What a plain number counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unit {
    Bytes,
    BytesPerSecond,
    Milliseconds,
    Seconds,
    #[cfg_attr(not(feature = "commands"), allow(dead_code))]
    Days,
}

impl Unit {
    /// The unit that the name of a setting ends with.
    pub(super) fn of_key(key: &str) -> Option<Self> {
        let endings = [
            ("_bytes", Self::Bytes),
            ("bytes_per_second", Self::BytesPerSecond),
            ("_ms", Self::Milliseconds),
            ("_s", Self::Seconds),
        ];
        let (_, unit) = endings.into_iter().find(|(ending, _)| key.ends_with(ending))?;
        Some(unit)
    }

    /// Converts a text such as `90`, `1m 30s` or `64MiB` to this unit.
    ///
    /// # Errors
    /// If it is no such quantity, if a comma in it is ambiguous, or if a duration would have to be rounded.
    pub(super) fn parse(self, text: &str) -> Result<u64, String> {
        let text = text.trim().to_ascii_lowercase();
        if let Ok(number) = text.parse() {
            return Ok(number);
        }
        if has_ambiguous_comma(&text) {
            return Err(
                "a comma before three digits is ambiguous: write 1500 without it, or a fraction as 1.5".to_owned()
            );
        }

        let in_steps_of = |step: Duration| {
            let nanos = duration(&text)?.as_nanos();
            let is_whole = nanos.is_multiple_of(step.as_nanos());
            let steps = u64::try_from(nanos / step.as_nanos()).ok();
            steps.filter(|_| is_whole)
        };
        let number = match self {
            Self::Bytes => size(&text),
            Self::BytesPerSecond => size(text.strip_suffix("/s").unwrap_or(&text)),
            Self::Milliseconds => in_steps_of(Duration::from_millis(1)),
            Self::Seconds => in_steps_of(Duration::from_secs(1)),
            Self::Days => in_steps_of(Duration::from_hours(24)),
        };
        number.ok_or_else(|| {
            let name = self.name();
            let example = self.example();
            format!("expected a whole number of {name}, plain or with a unit as in {example}")
        })
    }

    /// A parser for clap of any value that fits into `T`.
    pub(crate) fn any<T: TryFrom<u64>>(self) -> impl Fn(&str) -> Result<T, String> + Clone {
        move |text| T::try_from(self.parse(text)?).map_err(|_| "it is too large".to_owned())
    }

    /// A parser for clap of the values in `range`.
    #[cfg_attr(not(feature = "commands"), allow(dead_code))]
    pub(crate) fn within(self, range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
        move |text| match self.parse(text)? {
            number if range.contains(&number) => Ok(number),
            _ => Err(format!("expected {} to {} {}", range.start(), range.end(), self.name())),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Bytes => "bytes",
            Self::BytesPerSecond => "bytes a second",
            Self::Milliseconds => "milliseconds",
            Self::Seconds => "seconds",
            Self::Days => "days",
        }
    }

    fn example(self) -> &'static str {
        match self {
            Self::Bytes => "64MiB",
            Self::BytesPerSecond => "64MiB/s",
            Self::Milliseconds => "150ms or 2s",
            Self::Seconds => "30s or 5m",
            Self::Days => "90d",
        }
    }
}

/// A parser for clap of an index or a time. A time needs its offset, since a guess could lose hours of commands.
pub(crate) fn log_point(text: &str) -> Result<LogPoint, String> {
    let time = || u64::try_from(text.parse::<Timestamp>().ok()?.as_microsecond()).ok();
    let point = text.parse().ok().map(LogPoint::Index).or_else(|| time().map(LogPoint::Time));
    point.ok_or_else(|| "expected an index, or a time with its offset such as 2027-01-09T14:30:00Z".to_owned())
}

/// Whether a comma may separate thousands. The parser of durations would take it for a decimal sign.
fn has_ambiguous_comma(text: &str) -> bool {
    let digits = |part: &str| part.bytes().take_while(u8::is_ascii_digit).count();
    text.split(',').skip(1).any(|part| digits(part) == 3)
}

/// Refuses negative durations, and months and years, whose length varies.
fn duration(text: &str) -> Option<Duration> {
    let span: Span = text.parse().ok()?;
    let signed = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    signed.try_into().ok()
}

fn size(text: &str) -> Option<u64> {
    // The library would take `1.5` for one byte.
    if !text.ends_with(|last: char| last.is_ascii_alphabetic()) {
        return None;
    }
    let bytes = text.parse::<ByteSize>().ok()?.as_u64();
    // The library saturates instead of failing.
    (bytes < u64::MAX).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::Unit::*;

    #[test]
    fn plain_numbers_keep_their_unit_and_others_are_converted() {
        for (unit, text, expected) in [
            (Seconds, "30", 30),
            (Seconds, "30s", 30),
            (Seconds, " 30 S ", 30),
            (Seconds, "1m30s", 90),
            (Seconds, "1.5h", 5400),
            (Seconds, "2000ms", 2),
            (Seconds, "1d", 86_400),
            (Seconds, "0s", 0),
            (Milliseconds, "150", 150),
            (Milliseconds, "1.5s", 1500),
            (Milliseconds, "1,5s", 1500),
            (Milliseconds, "1,2500s", 1250),
            (Milliseconds, "1.250s", 1250),
            (Milliseconds, "1s, 250ms", 1250),
            (Days, "2 weeks", 14),
            (Bytes, "18446744073709551615", u64::MAX),
            (Bytes, "64MiB", 64 << 20),
            (Bytes, "64 mib", 64 << 20),
            (Bytes, "64Mi", 64 << 20),
            (Bytes, "1.5GiB", 3 << 29),
            (Bytes, "64MB", 64_000_000),
            (BytesPerSecond, "64MiB", 64 << 20),
            (BytesPerSecond, "64 MiB/s", 64 << 20),
        ] {
            assert_eq!(unit.parse(text), Ok(expected), "{text:?}");
        }
    }

    #[test]
    fn a_value_that_would_be_guessed_or_rounded_is_refused() {
        for (unit, texts) in [
            (Seconds, &["", "s", "1.5", "500ms", "-1", "-1s", "1 month", "64MiB"][..]),
            (Days, &["36h", "1y"]),
            (Bytes, &["", "MiB", "1.5", "-1KiB", "30s", "64MiB/s", "99EiB"]),
        ] {
            for text in texts {
                let error = unit.parse(text).expect_err(text);
                assert!(error.contains(unit.name()), "{error}");
            }
        }
    }

    #[test]
    fn a_comma_before_three_digits_is_ambiguous() {
        for (unit, text) in [
            (Milliseconds, "1,000ms"),
            (Milliseconds, "1,500 s"),
            (Milliseconds, "1,000"),
            (Seconds, "1m 1,000s"),
            (Seconds, "PT1,000S"),
            (Bytes, "1,024KiB"),
            (BytesPerSecond, "1,000,000 B/s"),
        ] {
            let error = unit.parse(text).expect_err(text);
            assert!(error.contains("ambiguous"), "{error}");
        }
    }

    #[test]
    fn the_range_of_a_flag_applies_after_the_conversion() {
        let parse = Seconds.within(1..=60);
        assert_eq!(parse("1m"), Ok(60));
        for text in ["0", "61", "2m"] {
            assert_eq!(parse(text), Err("expected 1 to 60 seconds".to_owned()));
        }
        assert!(Bytes.any::<u32>()("4GiB").is_err());
    }
}
