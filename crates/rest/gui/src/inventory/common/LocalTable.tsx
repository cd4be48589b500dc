import { type ComponentProps, type ReactNode, useMemo } from "react";
import { Card, NO_MATCH, Pager, SearchBox, Table } from "../../ui";
import { useListParams } from "../../url";

type Props<T> = ComponentProps<typeof Table<T>> & {
  title?: string;
  description?: ReactNode;
  /**
   * The text in which a row is searched, in lower case. The function must not change between
   * renders.
   */
  searchText: (row: T) => string;
  searchLabel: string;
  /** Whether a short table has a search box too. */
  alwaysSearch?: boolean;
  controls?: ReactNode;
};

const SHORT = 10;

/** A table of rows that are all in the browser, with a search box and pages. */
export function LocalTable<T>({
  title,
  description,
  rows,
  searchText,
  searchLabel,
  alwaysSearch,
  controls,
  empty,
  ...table
}: Props<T>) {
  const list = useListParams();
  const found = useMemo(() => {
    const words = list.search.toLowerCase().split(/\s+/).filter(Boolean);
    return words.length
      ? rows.filter((row) => words.every((word) => searchText(row).includes(word)))
      : rows;
  }, [rows, list.search, searchText]);
  const hasSearch = alwaysSearch || rows.length > SHORT || list.search !== "";
  const toolbar = (hasSearch || controls) && (
    <>
      {hasSearch && <SearchBox label={searchLabel} />}
      {controls}
    </>
  );

  return (
    <Card flush title={title} description={description} actions={toolbar}>
      <Table
        {...table}
        rows={found.slice(list.query.offset, list.query.offset + list.size)}
        empty={rows.length ? NO_MATCH : empty}
      />
      {hasSearch && <Pager list={list} total={found.length} />}
    </Card>
  );
}
