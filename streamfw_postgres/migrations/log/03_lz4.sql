-- title: lz4 for the bodies of logs

select {schema}.prefer_lz4('{schema}.log_record', 'headers', 'body');
