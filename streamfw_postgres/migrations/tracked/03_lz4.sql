-- title: lz4 for the bodies of tracked messages

select {schema}.prefer_lz4('{schema}.tracked', 'headers', 'body');
