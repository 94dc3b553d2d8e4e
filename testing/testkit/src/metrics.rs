//! A strict parser for the OpenMetrics text that a store serves at `/metrics`.

use crate::http;
use crate::wait::ensure;
use std::net::SocketAddr;

/// One line of the page.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    /// The series name, including a suffix such as `_total`.
    pub name: String,
    /// Label names and values, in page order.
    pub labels: Vec<(String, String)>,
    /// The value as written.
    pub value: String,
    /// The parsed value.
    pub number: f64,
}

impl Sample {
    fn parse(line: &str) -> Option<Sample> {
        let (series, value) = line.rsplit_once(' ')?;
        let (name, rest) = series.split_once('{').unwrap_or((series, "}"));
        let labels = rest.strip_suffix('}')?.split_terminator("\",");
        let labels = labels.map(|label| {
            let (name, value) = label.split_once("=\"")?;
            Some((name.to_owned(), value.trim_end_matches('"').to_owned()))
        });
        Some(Sample {
            name: name.to_owned(),
            labels: labels.collect::<Option<_>>()?,
            value: value.to_owned(),
            number: value.parse().ok()?,
        })
    }

    /// Whether this sample has exactly the name and labels of `series`.
    pub fn is(&self, series: &str) -> bool {
        Sample::parse(&format!("{series} 0"))
            .is_some_and(|it| it.name == self.name && it.labels == self.labels)
    }

    /// The value of a label.
    pub fn label(&self, name: &str) -> Option<&str> {
        Some(&self.labels.iter().find(|(label, _)| label == name)?.1)
    }
}

/// Parses a page. A malformed line or a missing `# EOF` is an error.
pub fn parse(page: &str) -> Result<Vec<Sample>, String> {
    ensure(page.ends_with("# EOF\n"), format_args!("truncated: {page}"))?;
    page.lines()
        .filter(|line| !line.starts_with('#'))
        .map(|line| Sample::parse(line).ok_or_else(|| format!("not a sample: {line:?}")))
        .collect()
}

/// Fetches and parses a store's metrics.
pub async fn scrape(http_addr: SocketAddr) -> Result<Vec<Sample>, String> {
    parse(&http::get(http_addr, "/metrics").await?.body)
}
