//! A tree of XML elements, and GlusterFS's `cliOutput` document around it.

use std::fmt::Display;
use std::io;

use quick_xml::Writer;
use quick_xml::events::{BytesDecl, BytesEnd, BytesStart, BytesText, Event};

use crate::format::escape_controls;

/// GlusterFS's `opErrno` for a failure without a more specific code.
const INTERNAL_ERROR: i32 = 30_800;

/// An XML element. Its text precedes its children.
#[derive(Clone, Debug)]
pub struct Element {
    name: &'static str,
    attribute: Option<(&'static str, String)>,
    text: String,
    children: Vec<Element>,
}

impl Element {
    /// Creates an empty XML element with the tag `name`.
    pub fn new(name: &'static str) -> Self {
        Element::with_text(name, "")
    }

    /// Creates an element with text. XML cannot represent most control characters, so they are
    /// escaped as in the text output.
    pub fn with_text(name: &'static str, text: impl Display) -> Self {
        let lines: Vec<String> = text.to_string().split('\n').map(escape_controls).collect();
        Element {
            name,
            attribute: None,
            text: lines.join("\n"),
            children: Vec::new(),
        }
    }

    /// Sets the element's attribute.
    pub fn attribute(mut self, name: &'static str, value: impl Display) -> Self {
        self.attribute = Some((name, value.to_string()));
        self
    }

    /// Appends a child XML element with the tag `name` that contains only `text`.
    pub fn field(self, name: &'static str, text: impl Display) -> Self {
        self.child(Element::with_text(name, text))
    }

    /// Appends `child` to this XML element's children.
    pub fn child(self, child: Element) -> Self {
        self.children([child])
    }

    /// Appends all of `children` to this XML element's children.
    pub fn children(mut self, children: impl IntoIterator<Item = Element>) -> Self {
        self.children.extend(children);
        self
    }

    /// Serializes this element as the root of an indented XML document.
    pub fn render(&self) -> String {
        let mut writer = Writer::new_with_indent(Vec::new(), ' ', 2);
        let declaration = Event::Decl(BytesDecl::new("1.0", Some("UTF-8"), Some("yes")));
        // Writing to memory cannot fail.
        let _ = writer.write_event(declaration).and(self.write(&mut writer));
        String::from_utf8_lossy(&writer.into_inner()).into_owned()
    }

    fn write(&self, to: &mut Writer<Vec<u8>>) -> io::Result<()> {
        let attribute = self.attribute.iter().map(|it| (it.0, it.1.as_str()));
        let start = BytesStart::new(self.name).with_attributes(attribute);
        if self.text.is_empty() && self.children.is_empty() {
            return to.write_event(Event::Empty(start));
        }
        to.write_event(Event::Start(start))?;
        if !self.text.is_empty() {
            to.write_event(Event::Text(BytesText::new(&self.text)))?;
        }
        self.children.iter().try_for_each(|child| child.write(to))?;
        to.write_event(Event::End(BytesEnd::new(self.name)))
    }
}

/// Renders the XML document that a command prints: its result `body`, and its `error` if it has
/// failed.
pub fn document(error: Option<&str>, body: Vec<Element>) -> String {
    let root = Element::new("cliOutput")
        .field("opRet", error.map_or(0, |_| -1))
        .field("opErrno", error.map_or(0, |_| INTERNAL_ERROR))
        .field("opErrstr", error.unwrap_or_default())
        .children(body);
    root.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_yields_well_formed_xml() {
        let brick = Element::with_text("brick", "h:/<a&b>\u{1}").attribute("uuid", "\"");
        let text = document(Some("no"), vec![brick.field("name", "x")]);
        assert!(text.contains("<opRet>-1</opRet>"), "{text}");
        let brick = r#"<brick uuid="&quot;">h:/&lt;a&amp;b&gt;\u{1}<name>x</name>"#;
        assert!(text.contains(brick), "{text}");
    }
}
