//! The traits that encode Rust values into Cap'n Proto messages and decode them again.

use capnp::private::layout::PointerBuilder;
use capnp::traits::{FromPointerBuilder, HasStructSize, Owned, OwnedStruct, SetterInput};
use capnp::{Error, struct_list};
use std::collections::BTreeSet;
use std::collections::btree_set::Iter as SetIter;
use std::slice::Iter as VecIter;

pub type Decoded<T> = Result<T, Error>;

/// Returns the error for a received value whose form is not what the schema's comment requires.
pub fn malformed(what: &str, value: impl std::fmt::Display) -> Error {
    Error::failed(format!("malformed message: {what} is {value}"))
}

/// A value that can be stored in a message field: a number, a text, a message or a list.
pub trait Wire: Sized {
    /// The argument type of the field's setter.
    type Put<'a>
    where
        Self: 'a;
    /// The return type of the field's getter.
    type Got<'a>;

    /// Converts the value to the setter's argument.
    fn put(&self) -> Self::Put<'_>;

    fn get(from: Self::Got<'_>) -> Decoded<Self>;
}

/// A type that maps to a struct of the schema. `#[derive(Wire)]` implements it.
pub trait Message: Sized {
    type Owned: OwnedStruct;

    fn write(&self, to: <Self::Owned as OwnedStruct>::Builder<'_>);

    fn read(from: <Self::Owned as OwnedStruct>::Reader<'_>) -> Decoded<Self>;
}

/// A type with a reserved value that encodes `None`, because a message field is always present.
pub trait Missing: Wire + PartialEq + 'static {
    /// The value that encodes `None`.
    const NOTHING: &'static Self;
}

/// A type that can be an element of a list.
pub trait Item: Sized {
    type List: Owned;

    fn write_into(&self, list: &mut <Self::List as Owned>::Builder<'_>, at: u32);

    fn read_all<C: FromIterator<Self>>(list: <Self::List as Owned>::Reader<'_>) -> Decoded<C>;
}

/// Adapts a value so that a generated setter writes it as a message.
#[derive(Debug)]
pub struct Out<'a, T>(&'a T);

impl<T: Message> SetterInput<T::Owned> for Out<'_, T> {
    fn set_pointer_builder(to: PointerBuilder<'_>, out: Self, _: bool) -> capnp::Result<()> {
        let size = <<T::Owned as OwnedStruct>::Builder<'_> as HasStructSize>::STRUCT_SIZE;
        out.0.write(to.init_struct(size).into());
        Ok(())
    }
}

impl<T: Message> Wire for T {
    type Put<'a>
        = Out<'a, T>
    where
        T: 'a;
    type Got<'a> = capnp::Result<<T::Owned as OwnedStruct>::Reader<'a>>;

    fn put(&self) -> Out<'_, T> {
        Out(self)
    }

    fn get(from: Self::Got<'_>) -> Decoded<Self> {
        Self::read(from?)
    }
}

impl<T: Message> Message for Box<T> {
    type Owned = T::Owned;

    fn write(&self, to: <T::Owned as OwnedStruct>::Builder<'_>) {
        (**self).write(to);
    }

    fn read(from: <T::Owned as OwnedStruct>::Reader<'_>) -> Decoded<Self> {
        T::read(from).map(Self::new)
    }
}

impl<T: Missing> Wire for Option<T> {
    type Put<'a> = T::Put<'a>;
    type Got<'a> = T::Got<'a>;

    fn put(&self) -> T::Put<'_> {
        self.as_ref().unwrap_or(T::NOTHING).put()
    }

    fn get(from: T::Got<'_>) -> Decoded<Self> {
        Ok(Some(T::get(from)?).filter(|value| value != T::NOTHING))
    }
}

impl<T: Message> Item for T {
    type List = struct_list::Owned<T::Owned>;

    fn write_into(&self, list: &mut struct_list::Builder<'_, T::Owned>, at: u32) {
        self.write(list.reborrow().get(at));
    }

    fn read_all<C: FromIterator<T>>(list: struct_list::Reader<'_, T::Owned>) -> Decoded<C> {
        list.iter().map(T::read).collect()
    }
}

/// Adapts an iterator so that a generated setter writes it as a list.
#[derive(Debug)]
pub struct Items<I>(I);

impl<'a, T: Item + 'a, I: ExactSizeIterator<Item = &'a T>> SetterInput<T::List> for Items<I> {
    fn set_pointer_builder(to: PointerBuilder<'_>, items: Self, _: bool) -> capnp::Result<()> {
        let len = u32::try_from(items.0.len()).expect("bounded lists");
        let mut list = <T::List as Owned>::Builder::init_pointer(to, len);
        (0..)
            .zip(items.0)
            .for_each(|(at, item)| item.write_into(&mut list, at));
        Ok(())
    }
}

macro_rules! lists {
    ($($list:ident: $iter:ident $(, $bound:ident)?;)*) => {$(
        impl<T: Item $(+ $bound)?> Wire for $list<T> {
            type Put<'a> = Items<$iter<'a, T>> where T: 'a;
            type Got<'a> = capnp::Result<<T::List as Owned>::Reader<'a>>;

            fn put(&self) -> Self::Put<'_> {
                Items(self.iter())
            }

            fn get(from: Self::Got<'_>) -> Decoded<Self> {
                T::read_all(from?)
            }
        }
    )*};
}
lists! {
    Vec: VecIter;
    BTreeSet: SetIter, Ord;
}

/// Consumes a setter's result, which is `()` or a `Result`. Writing cannot fail, because a message grows as needed.
pub trait Written {
    fn done(self);
}

impl Written for () {
    fn done(self) {}
}

impl Written for capnp::Result<()> {
    fn done(self) {
        self.expect("a message grows as needed");
    }
}
