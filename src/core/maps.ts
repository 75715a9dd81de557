/** Fills a `Map` or `WeakMap` on demand. */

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
