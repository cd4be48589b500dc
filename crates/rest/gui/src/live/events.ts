export interface ServerEvent {
  name: string;
  data: unknown;
}

/**
 * Returns a function that takes the pieces of a stream of server-sent events, and gives the events
 * that each piece completes.
 */
export function eventParser(): (piece: string) => ServerEvent[] {
  let rest = "";
  return (piece) => {
    const blocks = (rest + piece).split("\n\n");
    rest = blocks.pop() ?? "";
    return blocks.flatMap((block) => {
      const [name, data] = [/^event: (.*)$/m, /^data: (.*)$/m].map(
        (field) => field.exec(block)?.[1],
      );
      return name && data ? [{ name, data: JSON.parse(data) }] : [];
    });
  };
}
