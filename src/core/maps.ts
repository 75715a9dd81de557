/** Fills a `Map`, a `WeakMap` or a cache on demand. */

export function getOrCreate<K, V>(
  map: { get(key: K): V | undefined; set(key: K, value: V): unknown },
  key: K,
  create: () => NoInfer<V>,
): V {
  let value = map.get(key);
  if (value === undefined) map.set(key, value = create());
  return value;
}

/** Remembers what was computed from texts. It starts over when their total length would exceed a limit. */
export class TextCache<V> {
  private readonly values = new Map<string, V>();
  private characters = 0;

  constructor(private readonly maxCharacters: number) {}

  get(text: string, compute: () => V): V {
    return getOrCreate(this.values, text, () => {
      if (this.characters + text.length > this.maxCharacters) {
        this.values.clear();
        this.characters = 0;
      }
      this.characters += text.length;
      return compute();
    });
  }
}

/** Returns a function that parses again only if the text differs from the last one. Callers must not modify the result. */
export function rememberLast<V>(parse: (text: string) => V): (text: string) => V {
  let last: { readonly text: string; readonly value: V } | undefined;
  return (text) => {
    if (last?.text !== text) last = { text, value: parse(text) };
    return last.value;
  };
}
