//! Attributes that declare what a test requires.

use proc_macro::TokenStream;
use quote::quote;
use syn::punctuated::Punctuated;
use syn::{ItemFn, Meta, Token, parse_macro_input};

/// Registers a function with `tests::runner`.
///
/// Each option calls the method of `tests::runner::Test` with the same name: `busy` becomes
/// `.busy()`, and `requires("git", "tar")` becomes `.requires(&["git", "tar"])`.
///
/// It shadows the built-in attribute on purpose. In a program without libtest's harness, the
/// built-in one would discard the test silently.
#[proc_macro_attribute]
pub fn test(options: TokenStream, item: TokenStream) -> TokenStream {
    let options = parse_macro_input!(options with Punctuated::<Meta, Token![,]>::parse_terminated);
    let function = parse_macro_input!(item as ItemFn);
    let name = &function.sig.ident;
    let calls = options.iter().map(|option| match option {
        Meta::List(syn::MetaList { path, tokens, .. }) => quote!(.#path(&[#tokens])),
        Meta::Path(path) => quote!(.#path()),
        Meta::NameValue(syn::MetaNameValue { path, value, .. }) => quote!(.#path(#value)),
    });
    quote! {
        #function
        #[allow(unused_imports)]
        const _: () = {
            use ::tests::runner::Variant::*;
            ::inventory::submit! {
                ::tests::runner::Test::new(concat!(module_path!(), "::", stringify!(#name)), #name)
                    #(#calls)*
            }
        };
    }
    .into()
}

/// Marks a libtest test that needs root. Put it above `#[test]`.
///
/// libtest cannot ignore a test at run time. So the test is `#[ignore]`d, and
/// `tests/cargo-runner.sh` passes `--include-ignored` wherever it can run.
#[proc_macro_attribute]
pub fn needs_root(_options: TokenStream, item: TokenStream) -> TokenStream {
    let reason = "needs root, /dev/fuse and loop devices; \
                  run: sudo env \"PATH=$PATH\" \"HOME=$HOME\" cargo test --workspace";
    let mut marked = TokenStream::from(quote!(#[ignore = #reason]));
    marked.extend(item);
    marked
}
