//! A table that can be rendered as CSV, as Markdown or for a terminal.

/// One table.
#[derive(Clone, Debug, PartialEq)]
pub struct Sheet {
    /// The base name of its files.
    pub name: &'static str,
    /// The title.
    pub title: &'static str,
    /// An explanation of the method, and of how to read the table.
    pub about: &'static str,
    /// Its columns.
    pub columns: Vec<Column>,
    /// Its rows, each with a cell for every column.
    pub rows: Vec<Vec<String>>,
}

/// One column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Column {
    /// The column's name in CSV, with the unit as a suffix.
    pub key: &'static str,
    /// The heading for human readers. A column without one appears only in CSV.
    pub head: Option<&'static str>,
}

impl Column {
    /// A column that appears in every format.
    #[must_use]
    pub fn new(key: &'static str, head: &'static str) -> Self {
        Self { key, head: Some(head) }
    }

    /// A column that only CSV has.
    #[must_use]
    pub fn csv(key: &'static str) -> Self {
        Self { key, head: None }
    }
}

impl Sheet {
    /// The table as CSV.
    ///
    /// # Errors
    /// Any write error.
    pub fn to_csv(&self) -> std::io::Result<String> {
        let mut table = csv::Writer::from_writer(Vec::new());
        table.write_record(self.columns.iter().map(|column| column.key))?;
        for row in &self.rows {
            table.write_record(row)?;
        }
        let bytes = table.into_inner().map_err(|error| error.into_error())?;
        String::from_utf8(bytes).map_err(std::io::Error::other)
    }

    /// The headings for human readers.
    pub fn heads(&self) -> impl Iterator<Item = &'static str> {
        self.columns.iter().filter_map(|column| column.head)
    }

    /// The cells below [`Sheet::heads`].
    pub fn cells(&self) -> impl Iterator<Item = Vec<String>> {
        self.rows.iter().map(|row| {
            let read = row.iter().zip(&self.columns).filter(|(_, column)| column.head.is_some());
            read.map(|(cell, _)| cell.clone()).collect()
        })
    }

    /// The table as Markdown.
    #[must_use]
    pub fn to_markdown(&self) -> String {
        let line = |cells: Vec<String>| format!("| {} |\n", cells.join(" | "));
        let heads: Vec<String> = self.heads().map(str::to_owned).collect();
        let rule = heads.iter().map(|_| "---".to_owned()).collect();
        let head = line(heads) + &line(rule);
        self.cells().fold(head, |text, row| text + &line(row))
    }
}

/// Formats a percentage for a cell, with one decimal; `None` gives an empty cell.
pub(super) fn pct(share: Option<f64>) -> String {
    share.map(|share| format!("{share:.1}")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markdown_omits_columns_without_a_heading_and_csv_has_all() {
        let sheet = Sheet {
            name: "x",
            title: "",
            about: "",
            columns: vec![Column::new("policy", "policy"), Column::csv("trials"), Column::new("share_pct", "share %")],
            rows: vec![vec!["seam, always".to_owned(), "90".to_owned(), "95.5".to_owned()]],
        };
        assert_eq!(sheet.to_csv().unwrap(), "policy,trials,share_pct\n\"seam, always\",90,95.5\n");
        assert_eq!(sheet.to_markdown(), "| policy | share % |\n| --- | --- |\n| seam, always | 95.5 |\n");
    }
}
