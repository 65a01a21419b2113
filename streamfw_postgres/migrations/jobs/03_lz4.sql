-- title: lz4 for the progress and results of jobs

select {schema}.prefer_lz4('{schema}.job', 'progress', 'value');
